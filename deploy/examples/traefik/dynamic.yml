# One server, the service's virtual address: the kernel chooses among the backends, for each connection.
# Traefik asks the resolver of its system. In a container of the network that knows `web`; on a host,
# write the address that `weft service ls` shows.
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
