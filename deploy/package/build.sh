#!/bin/sh
# Packages BINARY, which is for MACHINE, as a .deb and an .rpm in DIR. INSTALLER is a binary of the
# same version that runs on this host. Both paths must be absolute. LICENCES is a file with the
# licence texts of the binary's dependencies.
# WEFT_UNCOMPRESSED=1 saves the time for compression in tests.
set -eu
[ $# -eq 5 ] || [ $# -eq 6 ] ||
  { echo "usage: build.sh VERSION MACHINE BINARY INSTALLER DIR [LICENCES]" >&2; exit 2; }
version=$1 machine=$2 weft=$3 installer=$4 dir=$5 licences=${6:-}
root=$(cd "$(dirname "$0")/../.." && pwd)
maintainer=$(sed -n 's/^Maintainer: //p' "$root/deploy/package/debian/control")
date=@${SOURCE_DATE_EPOCH:-$(date +%s)}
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
if [ -n "$licences" ]; then
  cp "$licences" "$build/deb/notes/licences.txt"
  set -- "$@" --define "licences_ $build/deb/notes/licences.txt"
fi
cat >"$build/deb/debian/changelog" <<END
weft ($version) unstable; urgency=medium

  * See /usr/share/doc/weft/CHANGELOG.md.gz.

 -- $maintainer  $(date -R -d "$date")
END
quietly env -C "$build/deb" \
  dpkg-buildpackage --build=binary --no-sign --no-check-builddeps --host-type "$machine-linux-gnu"
cp "$build"/weft_*.deb "$dir/"

quietly rpmbuild -bb "$@" --define "_topdir $build/rpm" --define "version_ $version" \
  --define "source_ $root" --define "program_ $weft" --define "installer_ $installer" \
  --define "maintainer_ $maintainer" --define "date_ $(LC_ALL=C date -u -d "$date" '+%a %b %d %Y')" \
  --target "$machine" "$root/deploy/package/weft.spec"
cp "$build"/rpm/RPMS/*/weft-*.rpm "$dir/"
