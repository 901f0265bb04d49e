services:
  app: {image: weft-test, command: sleep 1000000, stop_signal: KILL, depends_on: [db], volumes: []}
  db: {image: weft-test, command: sleep 1000000, stop_signal: KILL, volumes: [data:/named, /anonymous, ./data:/bound, ./one.db:/one.db, /var/lib/keys:/keys]}
volumes: {cache: , data: , log: }
