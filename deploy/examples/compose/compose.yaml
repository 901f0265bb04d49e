# Three services on a network that spans all hosts. On each host, start the replicas that should
# run there:
#
#   h1# docker compose -p shop up -d --scale web=2
#   h2# docker compose -p shop up -d --scale web=3 --scale db=0
#
# In every container, `web` then resolves to all five replicas and `db` to the replica on h1.
services:
  web:
    image: busybox
    init: true
    command: sh -c "mkdir -p /www && hostname >/www/index.html && exec httpd -f -p 80 -h /www"
  api:
    image: busybox
    init: true
    command: sh -c "while sleep 5; do wget -qO- http://web/; done"
  db:
    image: busybox
    init: true
    command: sleep 2147483647

networks:
  default:
    driver: weft
    ipam:
      driver: weft
      # With the network's name, hosts that start at the same time choose the same subnet.
      # Compose passes it on from 5.5.1.
      options:
        weft.network: ${COMPOSE_PROJECT_NAME:-shop}_default
