#!/bin/sh
# Installs weft on a host and joins it to a cluster. `weft node add` runs this as root over SSH.
#
# Usage: node_add.sh CLUSTER ARCHITECTURE SIZE [OPTIONS OF weft up]
#
# Standard input carries the token on one line, so the token never appears in a process list or a
# file. SIZE bytes of the binary follow, and then the answers to the messages of `weft up`.
# node_add.rs explains the exit codes.
set -eu
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
cluster=$1 architecture=$2 size=$3
shift 3

identity=/var/lib/weft/identity/identity.json
[ ! -e $identity ] || grep -qF "\"$cluster\"" $identity || exit 78
command -v nft >/dev/null || exit 80
command -v ip >/dev/null || exit 81

IFS= read -r token
if [ -e /usr/bin/weft ]; then
  head -c "$size" >/dev/null
else
  [ "$(uname -m)" = "$architecture" ] || exit 79
  dir=$(mktemp -d /usr/local/.weft-XXXXXX)
  trap 'rm -rf "$dir"' EXIT
  head -c "$size" >"$dir/weft"
  chmod 755 "$dir/weft"
  "$dir/weft" install >/dev/null
fi

# A host with the package of 0.9.0 lacks this option, and can join only if it reaches the issuer.
failure=82
if weft up --over-ssh --help >/dev/null 2>&1; then
  set -- --over-ssh "$@"
  failure=1
fi

# The user sees the lines between these marks as they appear. The login may have printed others.
printf '\nweft-up-begin\n'
exec 3<&0
printf '%s\n' "$token" | weft up --token-file /dev/fd/4 "$@" 4<&0 <&3 3<&- 2>&1 || exit $failure
echo weft-up-end
weft nodes --format json
