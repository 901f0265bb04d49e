# Prometheus, weft's alerts, Grafana and node-exporter. In a copy of this directory, run:
#
#   weft network create monitornet --docker --encrypted --metrics
#   (umask 077; echo "GRAFANA_PASSWORD=$(head -c 18 /dev/urandom | base64)" > .env)
#   weft compose deploy --place node-exporter=h1,h2,h3
#
# To scrape the labelled containers of another network, add Prometheus to it. See
# docs/guides/monitoring.md.
name: monitoring

services:
  prometheus:
    image: prom/prometheus:v3.5.0
    restart: unless-stopped
    # Prometheus has no password, so it listens only on its address on monitornet. The containers of
    # the other networks that it scrapes cannot query it.
    entrypoint: [sh, -c, 'exec prometheus --web.listen-address="$$HOSTNAME.monitornet:9090" "$$@"', sh]
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
    volumes:
      - ./stack/prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ./rules.yml:/etc/prometheus/rules.yml:ro,z
      - prometheus:/prometheus

  grafana:
    image: grafana/grafana:12.1.0
    restart: unless-stopped
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_SECURITY_ADMIN_PASSWORD: ${GRAFANA_PASSWORD:?set it in .env}
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/weft.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
      GF_ANALYTICS_CHECK_FOR_UPDATES: "false"
      GF_ANALYTICS_CHECK_FOR_PLUGIN_UPDATES: "false"
    volumes:
      - ./stack/datasources.yml:/etc/grafana/provisioning/datasources/weft.yml:ro,z
      - ./stack/dashboards.yml:/etc/grafana/provisioning/dashboards/weft.yml:ro,z
      - ./grafana.json:/etc/grafana/dashboards/weft.json:ro,z
      - ./stack/hosts.json:/etc/grafana/dashboards/hosts.json:ro,z
      - grafana:/var/lib/grafana

  # Its figures for network traffic and sockets are those of this container, and not the host's.
  node-exporter:
    image: prom/node-exporter:v1.9.1
    restart: unless-stopped
    command: [--path.rootfs=/host, --path.procfs=/host/proc, --path.sysfs=/host/sys]
    # A read-only mount does not protect the host's sockets, so never run this container as root.
    user: "65534:65534"
    cap_drop: [ALL]
    security_opt: [no-new-privileges, label=disable]
    volumes:
      - /:/host:ro
    labels:
      prometheus.io/scrape: "true"
      prometheus.io/port: "9100"

networks:
  default:
    name: monitornet
    external: true

volumes:
  prometheus:
  grafana:
