# Alerts and recorded series for Prometheus: name this file under `rule_files`. `make check-monitoring` runs the
# cases in rules_test.yml.
#
# Whatever `weft status` tells is in weft_finding, by id. What each id means, and what to do:
# docs/reference/findings.md.
groups:
  - name: weft
    rules:
      - alert: WeftError
        expr: max by (id, instance) (weft_finding{severity="error"}) > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.id }} on {{ $labels.instance }}"
          description: "Something does not work: `weft status` on that host says what, and what to do."
      - alert: WeftWarning
        expr: max by (id, instance) (weft_finding{severity="warning"}) > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.id }} on {{ $labels.instance }}"
          description: "Something does not work as it should: `weft status` on that host says what, and what to do."
      - alert: WeftAgentDown
        expr: up{job="weft"} == 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The agent on {{ $labels.instance }} does not answer"
          description: "Containers go on without it. Names and changes elsewhere do not reach that host."
      - alert: WeftCertificateEnds
        expr: weft_certificate_expiry_timestamp_seconds - time() < 7 * 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in {{ $value | humanizeDuration }}"
          description: "It is renewed after 20 of its 30 days: is the first host, or another issuer, up and connected?"
      - alert: WeftAddressesRunOut
        expr: >-
          sum by (network, family) (weft_ipam_free_addresses)
          / sum by (network, family) (weft_ipam_owned_addresses) < 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Network {{ $labels.network }} has {{ $value | humanizePercentage }} of its {{ $labels.family }} addresses left"
          description: "A subnet cannot grow: remove containers, or make a network with a larger one."
      - alert: WeftAgentStalls
        expr: increase(weft_gossip_frozen_total[15m]) > 3
        labels:
          severity: warning
        annotations:
          summary: "The agent on {{ $labels.instance }} stands still again and again"
          description: "The host has no processor time or no memory for it."
      - alert: WeftNamesRefused
        expr: sum by (instance, network) (rate(weft_dns_limited_total{result="refused"}[5m])) > 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A container of network {{ $labels.network }} on {{ $labels.instance }} asks more names than its share"
          description: "Its own look-ups fail, nobody else's: have it cache answers, or keep connections."

  - name: weft-recorded
    rules:
      - record: network_service:weft_service_connections:rate5m
        expr: sum by (network, service) (rate(weft_service_connections_total[5m]))
      - record: network_service_direction:weft_service_bytes:rate5m
        expr: sum by (network, service, direction) (rate(weft_service_bytes_total[5m]))
      - record: network_result:weft_dns_queries:rate5m
        expr: sum by (network, result) (rate(weft_dns_queries_total[5m]))
