rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - series: weft_finding{id="port-taken", severity="error", instance="h1:9480"}
        values: 0 0 1x8
      - series: weft_finding{id="service-down", severity="error", instance="h1:9480"}
        values: 0 1 0x8
      - series: weft_finding{id="node-mtu", severity="warning", instance="h2:9480"}
        values: 1x10
    alert_rule_test:
      # The alert fires only after a finding has lasted for two minutes.
      - eval_time: 3m
        alertname: WeftError
      - eval_time: 5m
        alertname: WeftError
        exp_alerts:
          - exp_labels: {severity: critical, id: port-taken, instance: "h1:9480"}
            exp_annotations:
              summary: weft reports port-taken on h1:9480
              description: "The agent has reported an error for 2 minutes. Run `weft status` on the host for the cause and the fix."
      - eval_time: 10m
        alertname: WeftWarning

  - interval: 1m
    input_series:
      - series: weft_finding{id="dns-upstream", severity="error", instance="h1:9480"}
        values: 1x40
      - series: weft_finding{id="container-engine", severity="warning", instance="h1:9480"}
        values: 1x40
    alert_rule_test:
      - eval_time: 5m
        alertname: WeftError
        exp_alerts:
          - exp_labels: {severity: critical, id: dns-upstream, instance: "h1:9480"}
            exp_annotations:
              summary: weft reports dns-upstream on h1:9480
              description: "The agent has reported an error for 2 minutes. Run `weft status` on the host for the cause and the fix."
      - eval_time: 35m
        alertname: WeftWarning
        exp_alerts:
          - exp_labels: {severity: warning, id: container-engine, instance: "h1:9480"}
            exp_annotations:
              summary: weft reports container-engine on h1:9480
              description: "The agent has reported a warning for 30 minutes. Run `weft status` on the host for the cause and the fix."

  - interval: 1m
    input_series:
      - series: weft_finding{id="policy-denied", severity="warning", instance="h1:9480"}
        values: 0 2x40
      # A short denial during a deployment.
      - series: weft_finding{id="policy-denied", severity="warning", instance="h2:9480"}
        values: 0 1 1 0x38
    alert_rule_test:
      - eval_time: 5m
        alertname: WeftConnectionsDenied
      - eval_time: 6m
        alertname: WeftConnectionsDenied
        exp_alerts:
          - exp_labels: {severity: warning, instance: "h1:9480"}
            exp_annotations:
              summary: Policies keep denying connections between services on h1:9480
              description: "Run `weft status` for the services, and for the commands that allow the connections or dismiss the warning."
      - eval_time: 35m
        alertname: WeftWarning

  - interval: 1m
    input_series:
      - series: up{job="weft", instance="h3:9480"}
        values: 1 0x10
      - series: weft_certificate_expiry_timestamp_seconds{instance="h1:9480"}
        values: 86400x200
    alert_rule_test:
      - eval_time: 5m
        alertname: WeftAgentDown
      - eval_time: 6m
        alertname: WeftAgentDown
        exp_alerts:
          - exp_labels: {severity: critical, job: weft, instance: "h3:9480"}
            exp_annotations:
              summary: The weft agent on h3:9480 is down
              description: "Unencrypted traffic between running containers continues, but the host has no weft DNS or encrypted networks and receives no cluster updates. Run `systemctl status weft` on the host."
      - eval_time: 2h
        alertname: WeftCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, instance: "h1:9480"}
            exp_annotations:
              summary: The node certificate of h1:9480 expires in 22h 0m 0s
              description: "Node certificates are valid for 30 days and renew after 20, so renewal is failing. Check that the CA node or another issuer is running and reachable."

  - interval: 1m
    input_series:
      # Every host reports the usage of the whole cluster, and the alert fires once.
      - series: weft_ipam_subnet_addresses{network="app", family="ipv4", instance="h1:9480"}
        values: 200x30
      - series: weft_ipam_subnet_used_addresses{network="app", family="ipv4", instance="h1:9480"}
        values: 180x14 190x15
      - series: weft_ipam_subnet_addresses{network="app", family="ipv4", instance="h2:9480"}
        values: 200x30
      - series: weft_ipam_subnet_used_addresses{network="app", family="ipv4", instance="h2:9480"}
        values: 180x14 190x15
      - series: weft_gossip_frozen_total{instance="h1:9480"}
        values: 0+1x30
      - series: weft_dns_limited_total{network="app", kind="query", result="refused", instance="h1:9480"}
        values: 0+120x30
      - series: weft_service_connections_total{network="app", service="web", instance="h1:9480"}
        values: 0+60x30
      - series: weft_service_connections_total{network="app", service="web", instance="h2:9480"}
        values: 0+60x30
    alert_rule_test:
      - eval_time: 14m
        alertname: WeftAddressesRunOut
      - eval_time: 25m
        alertname: WeftAddressesRunOut
        exp_alerts:
          - exp_labels: {severity: warning, network: app, family: ipv4}
            exp_annotations:
              summary: Network app has 5% of its ipv4 addresses left
              description: "A subnet cannot be resized. Remove unused containers, or create a network with a larger subnet."
      - eval_time: 16m
        alertname: WeftAgentStalls
        exp_alerts:
          - exp_labels: {severity: warning, instance: "h1:9480"}
            exp_annotations:
              summary: The weft agent on h1:9480 stalls repeatedly
              description: "The agent paused for over a second more than 3 times in 15 minutes. Check the host for CPU or memory pressure."
      - eval_time: 16m
        alertname: WeftNamesRefused
        exp_alerts:
          - exp_labels: {severity: warning, network: app, instance: "h1:9480"}
            exp_annotations:
              summary: A container in network app on h1:9480 exceeds its DNS query limit
              description: "The agent is refusing queries from that container only. Enable DNS caching in the container, or reuse connections."
    promql_expr_test:
      - expr: network_service:weft_service_connections:rate5m
        eval_time: 20m
        exp_samples:
          - labels: '{__name__="network_service:weft_service_connections:rate5m", network="app", service="web"}'
            value: 2

  # Planned maintenance fires no alert, but a forgotten drain does.
  - interval: 1m
    input_series:
      - series: weft_finding{id="host-drained", severity="warning", instance="h2:9480"}
        values: 1x1500
    alert_rule_test:
      - eval_time: 23h
        alertname: WeftWarning
      - eval_time: 25h
        alertname: WeftWarning
        exp_alerts:
          - exp_labels: {severity: warning, id: host-drained, instance: "h2:9480"}
            exp_annotations:
              summary: h2:9480 has been drained for a day
              description: "If the maintenance is over, run `weft drain NODE --undo`."

  # The discovery stops listing the agents after 10 minutes.
  - interval: 1m
    input_series:
      - series: up{job="weft", instance="h1"}
        values: 1x10 stale
    alert_rule_test:
      - eval_time: 14m
        alertname: WeftNoTargets
      - eval_time: 17m
        alertname: WeftNoTargets
        exp_alerts:
          - exp_labels: {severity: critical, job: weft}
            exp_annotations:
              summary: Prometheus scrapes no weft agent
              description: "No other alert for weft can fire. Check the discovery URL of the job, and run `systemctl status weft` on the host that serves it."

  # A job with another name counts too.
  - interval: 1m
    input_series:
      - series: weft_gossip_nodes{job="overlay", instance="h1", state="alive"}
        values: 3x20
    alert_rule_test:
      - eval_time: 17m
        alertname: WeftNoTargets

  # A disk with two mount points fires once. Roomy and read-only ones do not.
  - interval: 1m
    input_series:
      - series: node_filesystem_avail_bytes{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/"}
        values: 5x20
      - series: node_filesystem_size_bytes{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/"}
        values: 100x20
      - series: node_filesystem_readonly{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/"}
        values: 0x20
      - series: node_filesystem_avail_bytes{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/var/lib/docker"}
        values: 5x20
      - series: node_filesystem_size_bytes{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/var/lib/docker"}
        values: 100x20
      - series: node_filesystem_readonly{instance="h1", device="/dev/sda1", fstype="ext4", mountpoint="/var/lib/docker"}
        values: 0x20
      - series: node_filesystem_avail_bytes{instance="h1", device="/dev/sdb1", fstype="xfs", mountpoint="/srv"}
        values: 50x20
      - series: node_filesystem_size_bytes{instance="h1", device="/dev/sdb1", fstype="xfs", mountpoint="/srv"}
        values: 100x20
      - series: node_filesystem_readonly{instance="h1", device="/dev/sdb1", fstype="xfs", mountpoint="/srv"}
        values: 0x20
      - series: node_filesystem_avail_bytes{instance="h1", device="/dev/loop0", fstype="squashfs", mountpoint="/snap/core"}
        values: 0x20
      - series: node_filesystem_size_bytes{instance="h1", device="/dev/loop0", fstype="squashfs", mountpoint="/snap/core"}
        values: 100x20
      - series: node_filesystem_readonly{instance="h1", device="/dev/loop0", fstype="squashfs", mountpoint="/snap/core"}
        values: 1x20
    alert_rule_test:
      - eval_time: 14m
        alertname: WeftDiskFillsUp
      - eval_time: 16m
        alertname: WeftDiskFillsUp
        exp_alerts:
          - exp_labels: {severity: warning, instance: h1, device: /dev/sda1}
            exp_annotations:
              summary: /dev/sda1 on h1 has 5% of its space left
              description: "Free some space. If the disk of /var/lib/weft is full, no container can join a network on that host."
