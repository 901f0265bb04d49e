# The only server is the service's VIP, and the kernel picks a backend for each connection.
# To run Traefik on a host, run `weft expose NETWORK` and replace `web` in the URL with the VIP from
# `weft service ls`.
http:
  routers:
    web:
      entryPoints:
        - web
      rule: "PathPrefix(`/`)"
      service: web
  services:
    web:
      loadBalancer:
        serversTransport: no-keep-alive
        servers:
          - url: "http://web"
  serversTransports:
    # A reused connection would send every request to one backend, even while that backend drains.
    no-keep-alive:
      maxIdleConnsPerHost: -1
