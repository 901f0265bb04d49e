#!/bin/sh
# Writes the input of `docker plugin create` for the swarm plugin to DIR. The plugin relays Docker's
# requests to the local agent. `weft docker setup` builds and installs the same plugin in one step.
set -eu
binary=${1:?usage: docker-plugin.sh BINARY DIR}
dir=${2:?usage: docker-plugin.sh BINARY DIR}

rm -rf "$dir"
mkdir -p "$dir/rootfs/run/docker/plugins" "$dir/rootfs/run/weft"
cp -L "$binary" "$dir/rootfs/weft"
for library in $(ldd "$binary" | grep -oE '/[^ ]+'); do
  mkdir -p "$dir/rootfs$(dirname "$library")"
  cp -L "$library" "$dir/rootfs$library"
done
cat >"$dir/config.json" <<'JSON'
{
  "description": "weft network driver for Docker Swarm",
  "entrypoint": ["/weft", "docker", "relay"],
  "interface": {"types": ["docker.networkdriver/1.0"], "socket": "weft.sock"},
  "network": {"type": "none"},
  "mounts": [
    {"type": "bind", "source": "/run/weft", "destination": "/run/weft", "options": ["rbind", "rw"]}
  ],
  "linux": {"capabilities": []}
}
JSON
