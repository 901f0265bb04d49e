# Prometheus scrapes the exposed ports of containers that have the label `prometheus.io/scrape=true`,
# on all hosts. Run it in a container on the network, with /run/weft/docker-api/appnet mounted at
# /run/docker-api.
#
#   weft network update appnet --docker-api-add prometheus.io/
scrape_configs:
  - job_name: containers
    scrape_interval: 15s
    docker_sd_configs:
      - host: unix:///run/docker-api/docker.sock
        filters:
          - name: label
            values: [prometheus.io/scrape=true]
    relabel_configs:
      - source_labels: [__meta_docker_container_name]
        regex: /(.*)
        target_label: container
