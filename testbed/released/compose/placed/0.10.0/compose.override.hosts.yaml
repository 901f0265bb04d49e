# Included by the placement from weft compose check. Do not edit. Checksum: 6950648faca4
services:
  "db": {extends: "weft.${WEFT_NODE_9fec65155f4c10c3d37a1880603628d8:-elsewhere.db}"} # h1
  "web1": {extends: "weft.${WEFT_NODE_9fec65155f4c10c3d37a1880603628d8:-elsewhere.web1}"} # h1
  "web2": {extends: "weft.${WEFT_NODE_94d4ec56699ed769ad5a926bc67976f0:-elsewhere.web2}"} # h2
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_d4501f52543ec7fb8bd5c85bc9b76d82:-${WEFT_NODE_94d4ec56699ed769ad5a926bc67976f0:-${WEFT_NODE_9fec65155f4c10c3d37a1880603628d8:-unknown}}}"}
  weft.here: {}
  weft.elsewhere.db: {"deploy":{"replicas":0},"entrypoint":["db runs only on h1"],"pull_policy":"never","scale":0}
  weft.elsewhere.web1: {"deploy":{"replicas":0},"pull_policy":"never","scale":0}
  weft.elsewhere.web2: {"deploy":{"replicas":0},"pull_policy":"never","scale":0}
---
services:
  this-host-is-not-in-the-placement.run-weft-compose-check: !reset null
  weft.here: !reset null
  weft.elsewhere.db: !reset null
  weft.elsewhere.web1: !reset null
  weft.elsewhere.web2: !reset null
