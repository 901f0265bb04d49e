# Traefik as a reverse proxy for the service `web` on the network `appnet`. Run it in a container on
# that network, or on a host after `weft expose appnet`: `traefik --configFile=traefik.yml`.
entryPoints:
  web:
    address: ":8082"
providers:
  file:
    filename: dynamic.yml
