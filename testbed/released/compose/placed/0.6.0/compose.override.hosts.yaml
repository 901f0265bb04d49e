# Included by the placement from weft compose check. Do not edit. Checksum: 2386d67b4246
services:
  "db": {extends: "weft.${WEFT_NODE_6eda3f64dc263bd1e4afc66e6eaa42a8:-elsewhere.db}"} # h1
  "web1": {extends: "weft.${WEFT_NODE_6eda3f64dc263bd1e4afc66e6eaa42a8:-elsewhere.web1}"} # h1
  "web2": {extends: "weft.${WEFT_NODE_4effa9de8548490793f49d7366a57bc6:-elsewhere.web2}"} # h2
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_7d97dadd530a100b800c009dbd5657d5:-${WEFT_NODE_4effa9de8548490793f49d7366a57bc6:-${WEFT_NODE_6eda3f64dc263bd1e4afc66e6eaa42a8:-unknown}}}"}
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
