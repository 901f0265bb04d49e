# Traefik in front of service `web` of network `appnet`, on a host that is on the network
# (`weft expose appnet`), or in a container of it. Start it as `traefik --configFile=traefik.yml`.
entryPoints:
  web:
    address: ":8082"
providers:
  file:
    filename: dynamic.yml
