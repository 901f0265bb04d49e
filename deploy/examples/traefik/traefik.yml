# Traefik as a reverse proxy for the service `web`, configured by files. Run it in a container on the
# service's network: `traefik --configFile=traefik.yml`. To configure Traefik with container labels
# instead, see ../ingress.
global:
  checkNewVersion: false
  sendAnonymousUsage: false
entryPoints:
  web:
    address: ":8082"
providers:
  file:
    filename: dynamic.yml
