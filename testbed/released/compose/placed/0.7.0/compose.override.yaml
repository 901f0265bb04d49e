# Placement from weft compose check --write --place. Do not edit. Checksum: f16f25312fd6
# Placement: {"cluster":"133723ab8f827eeaf840e23f733ca6ec","file":"compose.yaml","foreign":[],"hosts":{"1ceff2c9a1ee60275d0803d0dd295e3d":"h2","a946d54b140535e81b2931a34f9b46e0":"h1"},"idle":[],"project":"shop","services":{"db":["a946d54b140535e81b2931a34f9b46e0"],"web1":["a946d54b140535e81b2931a34f9b46e0"],"web2":["1ceff2c9a1ee60275d0803d0dd295e3d"]},"undecided":[]}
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
