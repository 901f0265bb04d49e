#!/bin/sh
# Packages BINARY, which is for MACHINE, as a .deb and an .rpm in DIR. INSTALLER is a binary of the
# same version that runs on this host. Both paths must be absolute.
# WEFT_UNCOMPRESSED=1 saves the time for compression in tests.
set -eu
[ $# -eq 5 ] || { echo "usage: build.sh VERSION MACHINE BINARY INSTALLER DIR" >&2; exit 2; }
version=$1 machine=$2 weft=$3 installer=$4 dir=$5
root=$(cd "$(dirname "$0")/../.." && pwd)
build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT

quietly() { "$@" >"$build/log" 2>&1 || { cat "$build/log" >&2; exit 1; }; }

set --
if [ -n "${WEFT_UNCOMPRESSED:-}" ]; then
  export DPKG_DEB_COMPRESSOR_TYPE=none
  set -- --define '_binary_payload w0.gzdio'
fi

mkdir -p "$build/deb/notes" "$build/rpm"
cp "$weft" "$build/deb/weft"
cp "$installer" "$build/deb/installer"
cp -r "$root/deploy/package/debian" "$build/deb/"
cp "$root/CHANGELOG.md" "$build/deb/notes/"
cat >"$build/deb/debian/changelog" <<END
weft ($version) unstable; urgency=medium

  * See /usr/share/doc/weft/CHANGELOG.md.gz.

 -- $(sed -n 's/^Maintainer: //p' "$root/deploy/package/debian/control")  $(date -R -d "@${SOURCE_DATE_EPOCH:-$(date +%s)}")
END
quietly env -C "$build/deb" \
  dpkg-buildpackage --build=binary --no-sign --no-check-builddeps --host-type "$machine-linux-gnu"
cp "$build"/weft_*.deb "$dir/"

quietly rpmbuild -bb "$@" --define "_topdir $build/rpm" --define "version_ $version" \
  --define "source_ $root" --define "program_ $weft" --define "installer_ $installer" \
  --target "$machine" "$root/deploy/package/weft.spec"
cp "$build"/rpm/RPMS/*/weft-*.rpm "$dir/"
