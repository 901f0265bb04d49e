# Scrape configuration for weft agents. Merge `scrape_configs` into your Prometheus configuration.
#
# By default the agent serves /metrics on 127.0.0.1:9480. For a remote Prometheus, set `metrics` in
# /etc/weft/weft.toml to an address on a management network. Do not use a public address, because
# the endpoint has no authentication.
scrape_configs:
  - job_name: weft
    scrape_interval: 15s
    static_configs:
      - targets:
          - host1.example:9480
          - host2.example:9480
          - host3.example:9480
    relabel_configs:
      # Add a short `node` label for graphs: `host1` instead of `host1.example:9480`.
      - source_labels: [__address__]
        regex: '([^.:]+).*'
        target_label: node
