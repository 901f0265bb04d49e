# Placement from weft compose check --write --place. Do not edit. Checksum: ce87c5909c83
# Placement: {"cluster":"1c08ce454f69fa8559361b6f87139d13","file":"compose.yaml","foreign":[],"hosts":{"14916adf87e8a9157fecf48550b28019":"h2","3fa5256287fd38921336be09ef49af07":"h1"},"idle":[],"project":"shop","services":{"app":["3fa5256287fd38921336be09ef49af07"],"db":["3fa5256287fd38921336be09ef49af07"]},"undecided":[]}
include: [{"env_file":"/var/lib/weft-compose/host.env","path":"compose.override.hosts.yaml"}]
---
networks:
  "default":
    driver: weft
    driver_opts: {"weft.gateway":"true"}
    ipam:
      driver: weft
      options: {"weft.network":"${COMPOSE_PROJECT_NAME}_default"}
