#!/bin/sh
# Prepares the SSH user's shell for `weft compose deploy`. connection.rs explains the exit codes.
#
# The caller sets node_variable to the line that identifies the expected node, and lock_wait to the
# seconds for which to wait for the deployment lock.
grep -qs "^${node_variable:?}=" /var/lib/weft-compose/host.env || exit 80

# The lock lasts as long as this shell, which waits for the last step of a killed deployment.
exec 9</var/lib/weft-compose
flock -w "${lock_wait:?}" 9 || exit 81

export WEFT_SUDO='' WEFT_COMPOSE='docker compose' WEFT_TOOLS=''
if ! docker version >/dev/null 2>&1 </dev/null; then
  # Compose files often refer to PWD, which sudo keeps only if its rule allows that.
  WEFT_SUDO='sudo -n --preserve-env=PWD'
  $WEFT_SUDO docker version >/dev/null 2>&1 </dev/null || WEFT_SUDO='sudo -n'
  $WEFT_SUDO docker version >/dev/null </dev/null || exit 82
fi
$WEFT_SUDO docker compose version >/dev/null 2>&1 </dev/null || WEFT_COMPOSE=docker-compose

# Only root can read a service's data, so other users run data.sh in a container. Its image has
# nothing but links to the host's own programs, so it needs no registry.
if [ "$(id -u)" != 0 ]; then
  WEFT_TOOLS=weft.invalid/host-tools
  trap '$WEFT_SUDO docker image rm $WEFT_TOOLS >/dev/null 2>&1' EXIT
  trap exit HUP INT PIPE TERM

  links=$(mktemp -d) || exit 83
  ln -s host/bin host/lib host/lib64 host/sbin host/usr "$links"
  tar -cC "$links" --owner=0 --group=0 . | $WEFT_SUDO docker import - $WEFT_TOOLS >/dev/null
  imported=$?
  rm -r "$links"
  [ $imported = 0 ] || exit 83
fi
