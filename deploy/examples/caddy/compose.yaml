# https://shop.test through one active Caddy, which finds the replicas through DNS.
# See docs/guides/ingress.md.
name: shop

services:
  caddy:
    image: caddy:2.11
    restart: unless-stopped
    env_file: acme.env
    volumes:
      - ./Caddyfile:/etc/caddy/Caddyfile:ro
      - certificates:/data
    labels:
      weft.publish: 80 443
      weft.prefer: standby
      # Each replica keeps its own certificates.
      weft.replicated: "true"
      weft.check: tcp:443

  web:
    image: nginx:alpine
    restart: unless-stopped
    labels:
      weft.check: http:80/

networks:
  default:
    name: ingress
    external: true

volumes:
  certificates:
