#!/bin/sh
# Looks a name up by systemd-resolved, which runs in this container alone: resolved.sh TREE PROGRAM NAME.
# TREE holds the unpacked packages; PROGRAM uses the C library, which asks the daemon by libnss-resolve.
set -eu
tree=$1 program=$2 name=$3
dir=$(mktemp -d)
trap 'kill "$daemon" 2>/dev/null; umount /etc/passwd /etc/nsswitch.conf; rm -rf "$dir"' EXIT
(cat /etc/passwd; echo "systemd-resolve:x:990:990::/:/bin/false") >"$dir/passwd"
sed 's/^hosts:.*/hosts: files resolve [!UNAVAIL=return] dns/' /etc/nsswitch.conf >"$dir/nsswitch"
mkdir -p /run/systemd
mount -t tmpfs tmpfs /run/systemd
mkdir -p /run/systemd/resolve /run/systemd/resolved.conf.d
chown 990:990 /run/systemd/resolve
printf '[Resolve]\nDNSSEC=no\nLLMNR=no\nMulticastDNS=no\n' >/run/systemd/resolved.conf.d/test.conf
mount --bind "$dir/passwd" /etc/passwd
mount --bind "$dir/nsswitch" /etc/nsswitch.conf
"$tree/lib/systemd/systemd-resolved" >"$dir/log" 2>&1 &
daemon=$!
tries=0
until [ -S /run/systemd/resolve/io.systemd.Resolve ]; do
  tries=$((tries + 1))
  [ "$tries" -lt 100 ] || { cat "$dir/log" >&2; exit 2; }
  sleep 0.1
done
LD_LIBRARY_PATH=$(dirname "$(find "$tree" -name libnss_resolve.so.2)") "$program" "$name"
