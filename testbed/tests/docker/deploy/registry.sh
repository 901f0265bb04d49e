#!/bin/sh
# Publishes the test image as app and base, in a registry of static files on this host's loopback.
#
# The caller sets release, which becomes a variable of the image.
mkdir -p /var/lib/registry/v2/app/blobs /var/lib/registry/v2/app/manifests
cd /var/lib/registry || exit

docker create --name draft --network none weft-test
docker commit -c "ENV RELEASE=${release:?}" draft draft
docker save draft | tar -x
docker rm draft
docker image rm draft

for blob in blobs/sha256/*; do cp "$blob" "v2/app/blobs/sha256:${blob##*/}"; done
manifest=$(grep -oE 'sha256:[0-9a-f]+' index.json | head -n 1)
for name in latest "$manifest"; do cp "v2/app/blobs/$manifest" "v2/app/manifests/$name"; done

[ ! -e Caddyfile ] || exit 0
ln -s app v2/base
cat >Caddyfile <<END
{
  admin off
  auto_https off
}
:5000 {
  bind 127.0.0.1
  header /v2/*/manifests/* Content-Type application/vnd.oci.image.manifest.v1+json
  respond /v2/ 200
  file_server
}
END
XDG_CONFIG_HOME=$PWD XDG_DATA_HOME=$PWD setsid caddy run </dev/null >log 2>&1 &
