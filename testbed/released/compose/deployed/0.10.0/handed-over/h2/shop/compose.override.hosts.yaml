# Included by the placement from weft compose check. Do not edit. Checksum: 06b832f923a0
services:
  "app": {extends: "weft.${WEFT_NODE_3fa5256287fd38921336be09ef49af07:-elsewhere.app}"} # h1
  "db": {extends: "weft.elsewhere.db"} # 
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_1c08ce454f69fa8559361b6f87139d13:-${WEFT_NODE_14916adf87e8a9157fecf48550b28019:-${WEFT_NODE_3fa5256287fd38921336be09ef49af07:-unknown}}}"}
  weft.here: {}
  weft.elsewhere.app: {"deploy":{"replicas":0},"pull_policy":"never","scale":0}
  weft.elsewhere.db: {"deploy":{"replicas":0},"entrypoint":["db runs only on "],"pull_policy":"never","scale":0}
---
services:
  this-host-is-not-in-the-placement.run-weft-compose-check: !reset null
  weft.here: !reset null
  weft.elsewhere.app: !reset null
  weft.elsewhere.db: !reset null
