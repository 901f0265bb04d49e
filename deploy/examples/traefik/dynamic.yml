# The only server is the service's VIP, and the kernel picks a backend for each connection.
# Traefik uses the system resolver, which resolves the name only in a container on the network.
# If Traefik runs on a host, replace the name with the VIP from `weft service ls`.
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
        servers:
          - url: "http://web.appnet.weft.internal"
