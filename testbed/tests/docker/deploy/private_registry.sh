#!/bin/sh
# Starts a registry on this host's port 5000, which admits only the user ci with the password lab.
mkdir /var/lib/private-registry
cd /var/lib/private-registry || exit

# shellcheck disable=SC2016 # A bcrypt hash has dollar signs.
echo 'ci:$2b$04$aaaaaaaaaaaaaaaaaaaaaex3ubanf3iOxuD/h/9woOExZMDdBqS5i' >passwords
cat >config.yml <<END
version: 0.1
storage: {filesystem: {rootdirectory: $PWD/images}}
http: {addr: ':5000'}
auth: {htpasswd: {realm: lab, path: $PWD/passwords}}
END
setsid docker-registry serve config.yml </dev/null >log 2>&1 &
