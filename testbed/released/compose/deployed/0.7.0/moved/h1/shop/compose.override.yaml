# Placement from weft compose check --write --place. Do not edit. Checksum: ac259ce1948d
# Placement: {"cluster":"179de6844ee8cf5f66cb931336c32686","file":"compose.yaml","foreign":[],"hosts":{"274590767516149deeec7606bcff17ed":"h2","74c71ca00cebf9011d718ae3e75a2b6e":"h1"},"idle":[],"project":"shop","services":{"app":["74c71ca00cebf9011d718ae3e75a2b6e"],"db":["274590767516149deeec7606bcff17ed"]},"undecided":[]}
include: [{"env_file":"/var/lib/weft-compose/host.env","path":"compose.override.hosts.yaml"}]
---
networks:
  "default":
    driver: weft
    driver_opts: {"weft.gateway":"true"}
    ipam:
      driver: weft
      options: {"weft.network":"${COMPOSE_PROJECT_NAME}_default"}
