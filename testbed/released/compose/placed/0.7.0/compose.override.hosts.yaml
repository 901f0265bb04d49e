# Included by the placement from weft compose check. Do not edit. Checksum: 493a0a7c50a6
services:
  "db": {extends: "weft.${WEFT_NODE_a946d54b140535e81b2931a34f9b46e0:-elsewhere.db}"} # h1
  "web1": {extends: "weft.${WEFT_NODE_a946d54b140535e81b2931a34f9b46e0:-elsewhere.web1}"} # h1
  "web2": {extends: "weft.${WEFT_NODE_1ceff2c9a1ee60275d0803d0dd295e3d:-elsewhere.web2}"} # h2
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_133723ab8f827eeaf840e23f733ca6ec:-${WEFT_NODE_1ceff2c9a1ee60275d0803d0dd295e3d:-${WEFT_NODE_a946d54b140535e81b2931a34f9b46e0:-unknown}}}"}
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
