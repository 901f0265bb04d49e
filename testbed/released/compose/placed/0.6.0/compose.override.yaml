# Placement from weft compose check --write --place. Do not edit. Checksum: 22bb6ba137fb
# Placement: {"cluster":"7d97dadd530a100b800c009dbd5657d5","file":"compose.yaml","foreign":[],"hosts":{"4effa9de8548490793f49d7366a57bc6":"h2","6eda3f64dc263bd1e4afc66e6eaa42a8":"h1"},"idle":[],"project":"shop","services":{"db":["6eda3f64dc263bd1e4afc66e6eaa42a8"],"web1":["6eda3f64dc263bd1e4afc66e6eaa42a8"],"web2":["4effa9de8548490793f49d7366a57bc6"]},"undecided":[]}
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
