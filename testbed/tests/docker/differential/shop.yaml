services:
  web:
    image: weft-test
    command: sh -c "echo web >/tmp/index.html; exec httpd -f -h /tmp"
    restart: always
    stop_signal: SIGKILL
    dns_opt: ["timeout:5"]
  client:
    image: weft-test
    container_name: client
    command: sleep 1000000
    restart: always
    stop_signal: SIGKILL
    dns_opt: ["timeout:5"]

networks:
  default:
    driver: ${DRIVER}
    ipam:
      driver: ${IPAM}
