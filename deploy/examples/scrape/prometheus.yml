# Prometheus on one host scrapes the containers of all hosts, and the agents.
#
#   weft expose appnet              # this host gets an address on the network
#   prometheus --config.file=prometheus.yml
#
# A container is scraped if its labels say so, here at port 9100:
#
#   weft run --network appnet --name web --label prometheus.io/scrape=true \
#     --label prometheus.io/port=9100 -d -- my-server
#
# The agents are among the targets if `metrics` in their weft.toml is an address that Prometheus
# reaches; at loopback, the default, it is for the host's own Prometheus alone.
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: containers
    http_sd_configs:
      - url: http://127.0.0.1:9480/v1/sd/prometheus?role=container&network=appnet
        refresh_interval: 5s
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
      - url: http://127.0.0.1:9480/v1/sd/prometheus?role=agent
        refresh_interval: 5s
    relabel_configs:
      - source_labels: [__meta_weft_host]
        target_label: instance
