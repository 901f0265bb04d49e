# Included by the placement from weft compose check. Do not edit. Checksum: 4635194eab10
services:
  "app": {extends: "weft.${WEFT_NODE_74c71ca00cebf9011d718ae3e75a2b6e:-elsewhere.app}"} # h1
  "db": {extends: "weft.elsewhere.db"} # 
  this-host-is-not-in-the-placement.run-weft-compose-check: {"extends":"weft.${WEFT_FIRST_ID_IN_179de6844ee8cf5f66cb931336c32686:-${WEFT_NODE_274590767516149deeec7606bcff17ed:-${WEFT_NODE_74c71ca00cebf9011d718ae3e75a2b6e:-unknown}}}"}
  weft.here: {}
  weft.elsewhere.app: {"deploy":{"replicas":0},"pull_policy":"never","scale":0}
  weft.elsewhere.db: {"deploy":{"replicas":0},"entrypoint":["db runs only on "],"pull_policy":"never","scale":0}
---
services:
  this-host-is-not-in-the-placement.run-weft-compose-check: !reset null
  weft.here: !reset null
  weft.elsewhere.app: !reset null
  weft.elsewhere.db: !reset null
