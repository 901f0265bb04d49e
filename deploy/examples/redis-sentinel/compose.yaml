# Redis with Sentinel on three hosts. See README.md.
x-redis: &redis
  image: redis
  restart: unless-stopped
  entrypoint: [sh, -c]
  command:
    - |
      [ -e redis.conf ] || [ $$HOSTNAME = redis1 ] || echo replicaof redis1 6379 >redis.conf
      touch redis.conf
      exec redis-server redis.conf --appendonly yes --protected-mode no --replica-announce-ip $$HOSTNAME
services:
  redis1: {<<: *redis, hostname: redis1}
  redis2: {<<: *redis, hostname: redis2}
  redis3: {<<: *redis, hostname: redis3}
  sentinel:
    <<: *redis
    labels: {weft.replicated: "true"}
    command:
      - |
        [ -e sentinel.conf ] || printf 'sentinel %s\n' 'resolve-hostnames yes' 'announce-hostnames yes' \
          'monitor main redis1 6379 2' 'down-after-milliseconds main 5000' \
          'failover-timeout main 10000' >sentinel.conf
        exec redis-server sentinel.conf --sentinel
