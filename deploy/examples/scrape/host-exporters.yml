# Prometheus on one host, scraping an exporter that runs with host networking on every host.
#
# Such a container is on no weft network, so the discovery does not list it. This job derives its
# targets from the agents instead. Open the exporter's port to Prometheus's host in each firewall.
global:
  scrape_interval: 15s

scrape_configs:
  - job_name: hosts
    http_sd_configs:
      - url: http://127.0.0.1:9480/v1/sd/prometheus?role=agent&relay=true
    relabel_configs:
      # For IPv6 addresses, write "[$1]:9100".
      - source_labels: [__meta_weft_host_address]
        target_label: __address__
        replacement: "$1:9100"
      - target_label: __metrics_path__
        replacement: /metrics
