#!/bin/sh
# Sets weft to a binary that speaks the client's protocol. bootstrap.rs explains the exit codes.
#
# The caller sets protocol, node_variable, and fallback. That is the path of a binary on this host,
# `copy` if the client can send its own, or empty.

speaks() {
  [ "$("$@" compose executor --print-protocol 2>/dev/null </dev/null)" = "${protocol:?}" ]
}

use_installed() {
  for weft in "$(command -v weft)" /usr/local/bin/weft /usr/bin/weft; do
    if speaks "$weft"; then return; fi
  done
  return 1
}

# Creates the cache. Root must be able to run a binary there, which a file server can prevent.
open_cache() {
  case $(stat -fc %T "${HOME:-/}" 2>/dev/null) in nfs* | cifs* | smb* | fuse*) cache=$spare_cache ;; esac
  (umask 077 && mkdir -p "$cache") 2>/dev/null || cache=$spare_cache
  (umask 077 && mkdir -p "$cache") && is_own "$cache" && chmod 700 "$cache"
}

is_own() {
  # shellcheck disable=SC3067 # dash, bash and BusyBox all have -O.
  [ -d "$1" ] && [ ! -L "$1" ] && [ -O "$1" ]
}

# Takes the binary from the agent's container. Any image can have a file of that name, so require
# the host's PID namespace, which only the operator can grant.
use_image() {
  docker=docker
  docker version >/dev/null 2>&1 </dev/null || docker='sudo -n docker'
  for container in $($docker ps -q --filter volume=/var/lib/weft-compose 2>/dev/null </dev/null); do
    facts=$($docker inspect --format '{{.HostConfig.PidMode}} {{.Path}} {{.Image}}' "$container" </dev/null)
    case $facts in 'host /usr/bin/weft '*) ;; *) continue ;; esac
    # shellcheck disable=SC2086 # The command can have three words.
    if ! speaks $docker exec "$container" /usr/bin/weft || ! open_cache; then continue; fi

    weft=$cache/image-${facts##*:}
    if speaks "$weft"; then return; fi
    $docker cp "$container:/usr/bin/weft" - </dev/null | tar -xOf - >"$weft.$$" && keep_draft
    rm -f "$weft.$$"
    if speaks "$weft"; then return; fi
  done
  return 1
}

use_copy() {
  printf '\nweft-executor: describe %s\n' "$(uname -m)"
  read -r checksum size || exit 1
  open_cache || exit 85

  weft=$cache/$checksum
  if ! is_intact "$weft"; then
    printf '\nweft-executor: send\n'
    head -c "$size" >"$weft.$$" && is_intact "$weft.$$" && keep_draft
    rm -f "$weft.$$"
    is_intact "$weft" || exit 85
  fi

  if ! speaks "$weft"; then
    # Show the reason.
    "$weft" --version >/dev/null </dev/null
    rm -f "$weft"
    exit 84
  fi
}

is_intact() {
  [ -f "$1" ] && sum=$(sha256sum <"$1") && [ "${sum%% *}" = "$checksum" ]
}

keep_draft() {
  chmod 700 "$weft.$$" && sync "$weft.$$" && mv -f "$weft.$$" "$weft"
}

# Keeps the copies of the last hour, which another login may still need for its root container.
remove_old_copies() {
  case $weft in "$cache"/*) touch "$weft" ;; esac
  for directory in "$cache" "$spare_cache"; do
    if is_own "$directory"; then find "$directory" -type f -mmin +60 -exec rm -f {} +; fi
  done
}

grep -qs "^${node_variable:?}=" /var/lib/weft-compose/host.env || exit 80

cache=${HOME:-/nonexistent}/.cache/weft-executor
spare_cache=/var/tmp/weft-executor-$(id -u)
case ${fallback?} in
  /*) use_installed || weft=$fallback ;;
  copy) use_installed || use_image || use_copy ;;
  *) use_installed || use_image || exit 83 ;;
esac
remove_old_copies
