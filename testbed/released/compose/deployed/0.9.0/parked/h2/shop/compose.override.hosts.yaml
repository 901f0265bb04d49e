# Included by the placement from weft compose check. Do not edit. Checksum: 2cb134531d70
services:
  "app": {extends: "weft.${WEFT_NODE_37f35b88eed9f4b9ee184d1d3cce968b:-elsewhere.app}"} # h1
  "db": {extends: "weft.elsewhere.db"} # 
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_325c3f0980d95e09e38c87b457716aa8:-${WEFT_NODE_37f35b88eed9f4b9ee184d1d3cce968b:-${WEFT_NODE_56d962aa3e96016ec4022103ff88d4cf:-unknown}}}"}
  weft.here: {}
  weft.elsewhere.app: {"deploy":{"replicas":0},"pull_policy":"never","scale":0}
  weft.elsewhere.db: {"deploy":{"replicas":0},"entrypoint":["db runs only on "],"pull_policy":"never","scale":0}
---
services:
  this-host-is-not-in-the-placement.run-weft-compose-check: !reset null
  weft.here: !reset null
  weft.elsewhere.app: !reset null
  weft.elsewhere.db: !reset null
