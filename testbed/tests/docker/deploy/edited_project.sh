#!/bin/sh
# Creates a project with every kind of image and file that a deployment brings to a host.
#
# The caller sets registry. Each container saves its single files when it starts, as a server would
# read its settings. It crashes if BROKEN is set. The database belongs to the user 999.
cat >compose.yaml <<END
x-idle: &idle {stop_signal: KILL, restart: unless-stopped}
services:
  web:
    <<: *idle
    build: {context: ., args: {FLAVOUR: "\${FLAVOUR}"}}
    command: sh /start.sh /etc/site.conf /banner
    environment: {COLOUR: "\${COLOUR:-none}", BROKEN: "\${BROKEN:-}"}
    volumes: ["./site.conf:/etc/site.conf:ro", "./conf.d:/etc/conf.d:ro", "./start.sh:/start.sh"]
    configs: [banner]
  api:
    <<: *idle
    image: ${registry:?}/app
    command: sh /start.sh /run/secrets/token
    env_file: [api.env]
    volumes: ["./start.sh:/start.sh"]
    secrets: [token]
  db:
    <<: *idle
    image: $registry/app
    user: "999"
    command: sh /start.sh /run/secrets/password
    volumes: ["./data:/data", "./tls:/tls:ro", "./start.sh:/start.sh"]
    secrets: [password]
configs: {banner: {content: banner-0}}
secrets: {password: {file: ./password.txt}, token: {environment: TOKEN}}
END

cat >Dockerfile <<'END'
FROM weft-test
ARG FLAVOUR
ENV FLAVOUR=$FLAVOUR
COPY . /app
END
# shellcheck disable=SC2016 # The container expands it.
echo 'cat "$0" "$@" >/dev/shm/loaded; [ "$BROKEN" ] || exec sleep 1d; sleep 3; exit 1' >start.sh

mkdir src conf.d tls data dumps ../outside
for file in src/main src/old site.conf conf.d/a conf.d/old tls/key password.txt dumps/monday; do echo 0 >$file; done
echo LIMIT=0 >api.env
printf '%s\n' FLAVOUR=0 COLOUR=0 TOKEN=0 >../outside/env
ln -s ../outside/env .env

chmod 600 tls/key password.txt
chown 999 data tls/key password.txt
printf '%s\n' .env api.env dumps tls password.txt >.gitignore
cat .gitignore - >.dockerignore <<END
.git
.dockerignore
compose.yaml
conf.d
site.conf
END
# The context includes the data, which weft must leave out by itself.
echo data >>.gitignore
git init -q .
git add .
git -c user.name=operator -c user.email=operator@example.com commit -qm start
