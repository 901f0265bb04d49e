# Placement from weft compose check --write --place. Do not edit. Checksum: 6256942da628
# Placement: {"cluster":"d4501f52543ec7fb8bd5c85bc9b76d82","file":"compose.yaml","foreign":[],"hosts":{"94d4ec56699ed769ad5a926bc67976f0":"h2","9fec65155f4c10c3d37a1880603628d8":"h1"},"idle":[],"project":"shop","services":{"db":["9fec65155f4c10c3d37a1880603628d8"],"web1":["9fec65155f4c10c3d37a1880603628d8"],"web2":["94d4ec56699ed769ad5a926bc67976f0"]},"undecided":[]}
include: [{"env_file":"/var/lib/weft-compose/host.env","path":"compose.override.hosts.yaml"}]
---
services:
  "web1":
    depends_on:
      "db": {condition: service_healthy, required: true}
    links: !reset []
    labels: {"weft.links":"store=db"}
  "web2":
    depends_on:
      "db": {condition: service_healthy, required: true}
    links: !reset []
    labels: {"weft.links":"store=db"}
networks:
  "default":
    driver: weft
    driver_opts: {"weft.gateway":"true"}
    ipam:
      driver: weft
      options: {"weft.network":"${COMPOSE_PROJECT_NAME}_default"}
