# Prometheus alerting and recording rules for weft. List this file under `rule_files`.
# `make check-monitoring` runs the test cases in rules_test.yml.
#
# The metric weft_finding exports every finding of `weft status`, labelled by id.
# docs/reference/findings.md explains each id and its fix.
groups:
  - name: weft
    rules:
      - alert: WeftError
        expr: max by (id, instance) (weft_finding{severity="error"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "weft reports {{ $labels.id }} on {{ $labels.instance }}"
          description: "The agent has reported an error for 2 minutes. Run `weft status` on the host for the cause and the fix."
      - alert: WeftWarning
        # Every host reports addresses-low. WeftAddressesRunOut fires once for the cluster instead.
        # policy-denied has its own alert too.
        expr: max by (id, instance) (weft_finding{severity="warning", id!~"addresses-low|policy-denied|host-drained"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "weft reports {{ $labels.id }} on {{ $labels.instance }}"
          description: "The agent has reported a warning for 30 minutes. Run `weft status` on the host for the cause and the fix."
      - alert: WeftWarning
        # A drain is planned maintenance, unless it has been forgotten.
        expr: max by (instance) (weft_finding{id="host-drained"}) > 0
        for: 1d
        labels:
          severity: warning
          id: host-drained
        annotations:
          summary: "{{ $labels.instance }} has been drained for a day"
          description: "If the maintenance is over, run `weft drain NODE --undo`."
      - alert: WeftConnectionsDenied
        # Unlike weft_policy_denied_packets_total, the finding omits scans and dismissed denials.
        expr: max by (instance) (weft_finding{id="policy-denied"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Policies keep denying connections between services on {{ $labels.instance }}"
          description: "Run `weft status` for the services, and for the commands that allow the connections or dismiss the warning."
      - alert: WeftAgentDown
        expr: up{job="weft"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The weft agent on {{ $labels.instance }} is down"
          description: "Unencrypted traffic between running containers continues, but the host has no weft DNS or encrypted networks and receives no cluster updates. Run `systemctl status weft` on the host."
      - alert: WeftNoTargets
        # WeftAgentDown needs a target. The second part covers a job with another name.
        expr: absent(up{job="weft"}) unless on () weft_gossip_nodes
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Prometheus scrapes no weft agent"
          description: "No other alert for weft can fire. Check the discovery URL of the job, and run `systemctl status weft` on the host that serves it."
      - alert: WeftDiskFillsUp
        # This needs node-exporter. Once a disk is full, WeftError reports state-unwritable.
        expr: >-
          min by (instance, device) (
            node_filesystem_avail_bytes{fstype!~"tmpfs|ramfs|overlay"} / node_filesystem_size_bytes
            and node_filesystem_readonly == 0
          ) < 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.device }} on {{ $labels.instance }} has {{ $value | humanizePercentage }} of its space left"
          description: "Free some space. If the disk of /var/lib/weft is full, no container can join a network on that host."
      - alert: WeftCertificateEnds
        expr: weft_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The node certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Node certificates are valid for 30 days and renew after 20, so renewal is failing. Check that the CA node or another issuer is running and reachable."
      - alert: WeftAddressesRunOut
        expr: >-
          min by (network, family) (
            (weft_ipam_subnet_addresses - weft_ipam_subnet_used_addresses) / weft_ipam_subnet_addresses
          ) < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Network {{ $labels.network }} has {{ $value | humanizePercentage }} of its {{ $labels.family }} addresses left"
          description: "A subnet cannot be resized. Remove unused containers, or create a network with a larger subnet."
      - alert: WeftAgentStalls
        expr: increase(weft_gossip_frozen_total[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "The weft agent on {{ $labels.instance }} stalls repeatedly"
          description: "The agent paused for over a second more than 3 times in 15 minutes. Check the host for CPU or memory pressure."
      - alert: WeftNamesRefused
        expr: sum by (instance, network) (rate(weft_dns_limited_total{result="refused"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A container in network {{ $labels.network }} on {{ $labels.instance }} exceeds its DNS query limit"
          description: "The agent is refusing queries from that container only. Enable DNS caching in the container, or reuse connections."

  - name: weft-recorded
    rules:
      - record: network_service:weft_service_connections:rate5m
        expr: sum by (network, service) (rate(weft_service_connections_total[5m]))
      - record: network_service_direction:weft_service_bytes:rate5m
        expr: sum by (network, service, direction) (rate(weft_service_bytes_total[5m]))
      - record: network_result:weft_dns_queries:rate5m
        expr: sum by (network, result) (rate(weft_dns_queries_total[5m]))
