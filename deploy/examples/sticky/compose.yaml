# Sticky sessions behind Traefik with weft's Docker API. Add this label to the replicas of your
# service, and the proxies on all hosts make the same choice. Visitors must accept cookies.
services:
  chat:
    labels:
      traefik.http.services.chat.loadbalancer.sticky.cookie.name: replica
