#!/bin/sh
# Creates a project with every kind of image and file that a deployment brings to a host.
#
# The caller sets registry, and settings to the COMPOSE_* lines for .env.
#
#   web      is built from the whole project, and mounts a part of that and a submodule.
#   api      runs a published image, although it also has `build:`.
#   db       has data and hooks, and belongs to the user 999.
#   worker   runs its own build under a name in the registry, and mounts its context, which has data.
#
# The first three save their single files when they start, as a server would read its settings. They
# crash if BROKEN is set, or if one of those files has that word.
cat >compose.yaml <<END
x-idle: &idle {stop_signal: KILL, restart: unless-stopped}
services:
  web:
    <<: *idle
    build: {context: ., args: {FLAVOUR: "\${FLAVOUR}"}}
    command: sh /start.sh /etc/site.conf /banner /app/release
    environment: {COLOUR: "\${COLOUR:-none}", BROKEN: "\${BROKEN:-}"}
    volumes:
      - ./site.conf:/etc/site.conf:ro
      - ./conf.d:/etc/conf.d:ro
      - ./src:/src:ro
      - ./start.sh:/start.sh
      - ./theme:/theme
    configs: [banner]
  api:
    <<: *idle
    image: ${registry:?}/app
    build: upstream
    command: sh /start.sh /run/secrets/token /run/secrets/licence
    env_file: [api.env]
    volumes: ["./start.sh:/start.sh"]
    secrets: [token, licence]
  db:
    <<: *idle
    image: $registry/app
    build: upstream
    user: "999"
    command: sh /start.sh /run/secrets/password
    volumes: ["./data:/data", "./tls:/tls:ro", "./start.sh:/start.sh"]
    secrets: [password]
    post_start: [{command: [sh, -c, "echo hook-0 >/hooked"], user: root}]
    pre_stop: [{command: [sh, -c, "hostname >>/data/stopped"]}]
  worker:
    <<: *idle
    image: $registry/worker
    build: worker
    command: sleep 1d
    volumes: ["./worker:/work"]
    profiles: [jobs]
configs: {banner: {content: banner-0}}
x-weft: {files: [./start.sh, ./theme]}
secrets: {licence: {file: ./licence.txt}, password: {file: ./password.txt}, token: {environment: TOKEN}}
END

mkdir conf.d data dumps scratch src tls upstream worker ../outside
cat >Dockerfile <<'END'
FROM weft-test
ARG FLAVOUR
ENV FLAVOUR=$FLAVOUR
COPY . /app
END
printf '%s\n' 'FROM weft-test' 'ENV VERSION=checkout' >upstream/Dockerfile
printf '%s\n' 'FROM weft-test' 'COPY requirements /app/' >worker/Dockerfile
cat >start.sh <<'END'
cat "$0" "$@" >/dev/shm/loaded
[ "$BROKEN" ] || grep -q BROKEN "$@" || exec sleep 1d
sleep 3
exit 1
END

for file in conf.d/a conf.d/old release site.conf src/main src/old worker/requirements; do echo 0 >$file; done
echo LIMIT=0 >api.env
# shellcheck disable=SC2086 # Each word is a line.
printf '%s\n' FLAVOUR=0 COLOUR=0 TOKEN=0 COMPOSE_PROFILES=jobs ${settings:?} >../outside/env
ln -s ../outside/env .env

printf '%s\n' .env api.env data dumps password.txt tls '*.log' >.gitignore
printf '%s\n' .env api.env data dumps password.txt tls licence.txt scratch worker \
  '**/.git' .dockerignore 'compose.*' conf.d site.conf >.dockerignore

git init -q ../outside/theme
echo 0 >../outside/theme/style
git -C ../outside/theme add style
git -C ../outside/theme -c user.name=designer -c user.email=designer@example.com commit -qm start
git init -q .
git -c protocol.file.allow=always submodule -q add "$PWD/../outside/theme" theme

# leaks.rs searches the other hosts for these lines. Git tracks only licence.txt and src/public.
for file in .git/credentials data/customers dumps/monday licence.txt password.txt scratch/key src/public \
  tls/key worker/jobs.log ../outside/neighbour; do
  echo "planted:$file" >$file
done
chmod 600 tls/key password.txt
chown -R 999 data tls/key password.txt
