# Placement from weft compose check --write --place. Do not edit. Checksum: 7ddc52052506
# Placement: {"cluster":"325c3f0980d95e09e38c87b457716aa8","file":"compose.yaml","foreign":[],"hosts":{"37f35b88eed9f4b9ee184d1d3cce968b":"h1","56d962aa3e96016ec4022103ff88d4cf":"h2"},"idle":[],"project":"shop","services":{"app":["37f35b88eed9f4b9ee184d1d3cce968b"],"db":["37f35b88eed9f4b9ee184d1d3cce968b"]},"undecided":[]}
include: [{"env_file":"/var/lib/weft-compose/host.env","path":"compose.override.hosts.yaml"}]
---
networks:
  "default":
    driver: weft
    driver_opts: {"weft.gateway":"true"}
    ipam:
      driver: weft
      options: {"weft.network":"${COMPOSE_PROJECT_NAME}_default"}
