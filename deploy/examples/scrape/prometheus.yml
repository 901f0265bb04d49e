# Prometheus or vmagent on one host, scraping the agents and the containers of all hosts.
#
#   weft expose appnet    # give this host an address on the network
#   prometheus --config.file=prometheus.yml
#
# Containers opt in with labels. This container is scraped on port 9100:
#
#   weft run --network appnet --name web --label prometheus.io/scrape=true \
#     --label prometheus.io/port=9100 -d -- my-server
#
# The local agent relays the metrics of the other agents, so they need no configuration.
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: containers
    http_sd_configs:
      - url: http://127.0.0.1:9480/v1/sd/prometheus?role=container&network=appnet
    relabel_configs:
      - source_labels: [__meta_weft_instance]
        target_label: instance
      - source_labels: [__meta_weft_service]
        target_label: service
      - source_labels: [__meta_weft_network]
        target_label: network
      - source_labels: [__meta_weft_host]
        target_label: host

  - job_name: weft
    http_sd_configs:
      - url: http://127.0.0.1:9480/v1/sd/prometheus?role=agent&relay=true
    relabel_configs:
      - source_labels: [__meta_weft_host]
        target_label: instance
