# https://shop.test on every host. Each Traefik balances over the replicas on all hosts, and obtains
# its own certificate with a DNS-01 challenge. See docs/guides/ingress.md.
#
# All proxies use the same TXT record for a name. If your DNS provider deletes that whole record after
# a challenge, simultaneous requests fail, so add the proxies one at a time.
name: shop

services:
  traefik:
    image: traefik:v3.7
    restart: unless-stopped
    env_file: acme.env
    environment:
      TRAEFIK_GLOBAL_CHECKNEWVERSION: "false"
      TRAEFIK_PING: "true"
      TRAEFIK_ENTRYPOINTS_HTTP_ADDRESS: ":80"
      TRAEFIK_ENTRYPOINTS_HTTP_HTTP_REDIRECTIONS_ENTRYPOINT_TO: https
      TRAEFIK_ENTRYPOINTS_HTTPS_ADDRESS: ":443"
      TRAEFIK_CERTIFICATESRESOLVERS_CA_ACME_STORAGE: /data/acme.json
      TRAEFIK_PROVIDERS_DOCKER_ENDPOINT: unix:///run/docker-api/docker.sock
      TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT: "false"
      # Apply changes before `weft drain` ends, and close idle connections so that it can end.
      TRAEFIK_PROVIDERS_PROVIDERSTHROTTLEDURATION: 500ms
      TRAEFIK_SERVERSTRANSPORT_FORWARDINGTIMEOUTS_IDLECONNTIMEOUT: 5s
      # Retry on another replica if a host has failed.
      TRAEFIK_SERVERSTRANSPORT_FORWARDINGTIMEOUTS_DIALTIMEOUT: 2s
    # With SELinux, a confined container cannot connect to the socket. Otherwise this has no effect.
    security_opt: [label=disable]
    volumes:
      - /run/weft/docker-api/ingress:/run/docker-api:ro
      - certificates:/data
    labels:
      weft.publish: 80 443
      weft.prefer: local
      # Each replica keeps its own certificates.
      weft.replicated: "true"
      weft.check: http:8080/ping

  web:
    image: nginx:alpine
    restart: unless-stopped
    healthcheck:
      test: wget -qO /dev/null http://127.0.0.1/
      interval: 5s
    labels:
      traefik.enable: "true"
      traefik.http.routers.shop.rule: Host(`shop.test`)
      traefik.http.routers.shop.entrypoints: https
      traefik.http.routers.shop.tls.certresolver: ca
      # For a wildcard certificate:
      # traefik.http.routers.shop.tls.domains[0].main: shop.test
      # traefik.http.routers.shop.tls.domains[0].sans: "*.shop.test"
      traefik.http.routers.shop.middlewares: shop-retry
      traefik.http.middlewares.shop-retry.retry.attempts: "3"

networks:
  default:
    name: ingress
    external: true

volumes:
  certificates:
