x-service: &service
  image: weft-test
  command: sh -c "echo $$WHO >/tmp/index.html; exec httpd -f -h /tmp"
  labels: [scenario]
  stop_signal: SIGKILL
  dns_opt: ["timeout:5"]
x-network: &network
  driver: ${DRIVER}
  labels: [scenario]
  ipam:
    driver: ${IPAM}

services:
  db:
    <<: *service
    environment: [WHO=db]
    networks: [back]
    healthcheck:
      test: [CMD, wget, -qO-, "http://db/"]
      interval: 1s
  migrate:
    <<: *service
    command: wget -qO- http://db/
    networks: [back]
    depends_on:
      db: {condition: service_healthy}
  app:
    <<: *service
    environment: [WHO=app]
    links: ["db:database"]
    networks:
      back:
      front: {aliases: [www]}
  sidecar:
    image: weft-test
    command: sleep 1000000
    labels: [scenario]
    stop_signal: SIGKILL
    network_mode: service:app
  proxy:
    <<: *service
    networks: [front]
  web:
    <<: *service
    networks: [shop]

networks:
  front: *network
  back:
    <<: *network
    internal: true
  shop:
    name: shop_default
    external: true
