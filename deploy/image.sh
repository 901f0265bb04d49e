#!/bin/sh
# Writes an image for `docker load` or `podman load` to FILE, and its SBOM to SBOM. The image holds
# the static BINARY, this host's `nft` and `getent` with their libraries, and their licence texts.
set -eu
[ $# -ge 3 ] || { echo "usage: image.sh BINARY VERSION FILE [SBOM]" >&2; exit 2; }
binary=$1 version=$2 file=$3 sbom=${4:-}
deploy=$(dirname "$0")

case $(uname -m) in
  x86_64) architecture=amd64 ;;
  aarch64) architecture=arm64 ;;
  *) architecture=$(uname -m) ;;
esac
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
nft=$(command -v nft)
getent=$(command -v getent)
"$deploy/rootfs.sh" "$dir/root" "$binary=usr/bin/weft" "$nft=usr/sbin/nft" "$getent=usr/bin/getent" \
  >"$dir/libraries"
xargs "$deploy/package/notices.py" "$(uname -m)" "$dir/root/usr/share/doc/weft" "$nft" "$getent" <"$dir/libraries"
[ -z "$sbom" ] || cp "$dir/root/usr/share/doc/weft/sbom.cdx.json" "$sbom"
# The same files make the same image.
tar -C "$dir/root" --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -cf "$dir/layer.tar" .
layer=$(sha256sum "$dir/layer.tar" | cut -d ' ' -f 1)
cat >"$dir/config.json" <<JSON
{
  "architecture": "$architecture",
  "os": "linux",
  "config": {
    "Entrypoint": ["/usr/bin/weft"],
    "Cmd": ["agent"],
    "Env": ["PATH=/usr/sbin:/usr/bin"],
    "Labels": {"org.opencontainers.image.licenses": "Apache-2.0"}
  },
  "rootfs": {"type": "layers", "diff_ids": ["sha256:$layer"]}
}
JSON
cat >"$dir/manifest.json" <<JSON
[{"Config": "config.json", "RepoTags": ["weft:$version", "weft:latest"], "Layers": ["layer.tar"]}]
JSON
tar -C "$dir" --sort=name --mtime=@0 --owner=0 --group=0 --numeric-owner -cf - \
  manifest.json config.json layer.tar | gzip -9n >"$file"
