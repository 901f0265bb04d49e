# After a change, run `docker compose restart prometheus`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [rules.yml]

# To be notified of alerts, add an Alertmanager to compose.yaml and uncomment these lines.
# alerting:
#   alertmanagers:
#     - static_configs:
#         - targets: [alertmanager:9093]

scrape_configs:
  # The local agent relays the metrics of all agents, so no host needs an open port.
  - job_name: weft
    http_sd_configs:
      - url: http://metrics.weft.internal:9480/v1/sd/prometheus?role=agent&relay=true
    relabel_configs:
      - source_labels: [__meta_weft_host]
        target_label: host

  # The labelled containers on each network that Prometheus has joined.
  - job_name: containers
    http_sd_configs:
      - url: http://metrics.weft.internal:9480/v1/sd/prometheus?role=container
    relabel_configs:
      - action: labelmap
        regex: __meta_weft_(instance|host|project|service|network)
      # Dashboards for node-exporter expect the job `node`, and one instance for each host.
      - source_labels: [network, service]
        regex: monitornet;node-exporter
        target_label: job
        replacement: node
      - source_labels: [job, host]
        regex: node;(.+)
        target_label: instance
