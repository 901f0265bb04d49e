# Written by weft compose check --write. Do not edit. Checksum: 8b08fce0be4b
# Hosts: {"db":["h1"],"web1":["h2"],"web2":["h1"]}
services:
  "db":
    profiles: !override ["weft-db"]
  "web1":
    profiles: !override ["weft-web1"]
    depends_on: !override
      "db": {condition: service_healthy, required: false}
    links: !reset []
    labels: {"weft.links":"store=db"}
  "web2":
    profiles: !override ["weft-web2"]
    depends_on: !override
      "db": {condition: service_healthy, required: false}
    links: !reset []
    labels: {"weft.links":"store=db"}
networks:
  "default":
    driver: weft
    driver_opts: {"weft.gateway":"true"}
    ipam:
      driver: weft
