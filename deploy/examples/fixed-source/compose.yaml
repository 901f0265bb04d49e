# Add this service to your project, and save haproxy.cfg beside it. The alias makes the partner's
# name lead to the relay. See docs/guides/outside-access.md.
services:
  relay:
    image: haproxy
    restart: unless-stopped
    volumes: ["./haproxy.cfg:/usr/local/etc/haproxy/haproxy.cfg:ro"]
    networks:
      default:
        aliases: [api.partner.example]
