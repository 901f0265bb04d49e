# Placement from weft compose check --write --place. Do not edit. Checksum: 48e71875d007
# Placement: {"cluster":"4ad3066230d5742f6a6b7422f344b2c0","file":"compose.yaml","foreign":[],"hosts":{"733e96a917593e00f5abfc615eabdf2b":"h1","dda467add02da2ca35684939ec884fa8":"h2"},"idle":[],"project":"shop","services":{"db":["733e96a917593e00f5abfc615eabdf2b"],"web1":["733e96a917593e00f5abfc615eabdf2b"],"web2":["dda467add02da2ca35684939ec884fa8"]},"undecided":[]}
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
