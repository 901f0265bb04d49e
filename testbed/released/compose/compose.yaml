services:
  db:
    image: weft-test
    volumes: ["./data:/data"]
    healthcheck: {test: "true"}
  web1: &web
    image: weft-test
    volumes: ["/srv/certificates:/certificates:ro"]
    links: ["db:store"]
    depends_on: {db: {condition: service_healthy}}
  web2: *web
