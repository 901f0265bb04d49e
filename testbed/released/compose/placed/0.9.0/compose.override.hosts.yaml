# Included by the placement from weft compose check. Do not edit. Checksum: 40c8f83d5656
services:
  "db": {extends: "weft.${WEFT_NODE_733e96a917593e00f5abfc615eabdf2b:-elsewhere.db}"} # h1
  "web1": {extends: "weft.${WEFT_NODE_733e96a917593e00f5abfc615eabdf2b:-elsewhere.web1}"} # h1
  "web2": {extends: "weft.${WEFT_NODE_dda467add02da2ca35684939ec884fa8:-elsewhere.web2}"} # h2
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_4ad3066230d5742f6a6b7422f344b2c0:-${WEFT_NODE_733e96a917593e00f5abfc615eabdf2b:-${WEFT_NODE_dda467add02da2ca35684939ec884fa8:-unknown}}}"}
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
