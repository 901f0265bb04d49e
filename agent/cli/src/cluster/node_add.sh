#!/bin/sh
# Installs weft on a host and joins it to a cluster. `weft node add` runs this as root over SSH.
#
# Usage: node_add.sh CLUSTER ARCHITECTURE [OPTIONS OF weft up]
#
# Standard input carries the token on one line, followed by the binary, so the token never appears
# in a process list or a file. node_add.rs explains the exit codes.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cluster=$1 architecture=$2
shift 2

identity=/var/lib/weft/identity/identity.json
[ ! -e $identity ] || grep -qF "\"$cluster\"" $identity || exit 78
command -v nft >/dev/null || exit 80
command -v ip >/dev/null || exit 81

IFS= read -r token
if [ -e /usr/bin/weft ]; then
  cat >/dev/null
else
  [ "$(uname -m)" = "$architecture" ] || exit 79
  dir=$(mktemp -d /usr/local/.weft-XXXXXX)
  trap 'rm -rf "$dir"' EXIT
  cat >"$dir/weft"
  chmod 755 "$dir/weft"
  "$dir/weft" install >/dev/null
fi
output=$(printf '%s\n' "$token" | weft up --token-file - "$@")
# The operator must see the changes to the firewall, and whether they survive a reboot.
printf '%s\n' "$output" | sed -n -e '/^Running: /p' -e '/^Save the rules /p' \
  -e '/^Advertising /p' -e '/^Not opening /p' -e '/^To admit /p' -e '/^  /p' >&2
weft nodes --format json
