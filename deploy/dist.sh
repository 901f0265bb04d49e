#!/bin/sh
# Builds the release files in DIR: static binaries and packages for this host's architecture and
# for arm64, a container image for this host's architecture, and checksums.
# Set WEFT_ALSO_FOR to the empty string to skip arm64.
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:?usage: dist.sh DIR}
native=$(uname -m)
other=${WEFT_ALSO_FOR-aarch64}
case $other in
  "$native") other= ;;
  aarch64 | '') ;;
  *) echo "WEFT_ALSO_FOR=$other: only aarch64 is supported" >&2; exit 2 ;;
esac
rm -rf "$dir"
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}"
# The native binary writes the packages' other files, which are the same for every architecture.
installer=$dir/weft-linux-$native
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

quietly() { "$@" >"$scratch/log" 2>&1 || { cat "$scratch/log" >&2; exit 1; }; }

for machine in $native $other; do
  weft=$dir/weft-linux-$machine
  built=$("$root/deploy/build-static.sh" "$machine")
  cp "$built" "$weft"

  build=$scratch/$machine
  mkdir -p "$build/deb/notes" "$build/rpm"
  cp "$weft" "$build/deb/weft"
  cp "$installer" "$build/deb/installer"
  cp -r "$root/deploy/package/debian" "$build/deb/"
  cp "$root/CHANGELOG.md" "$build/deb/notes/"
  cat >"$build/deb/debian/changelog" <<END
weft ($version) unstable; urgency=medium

  * See /usr/share/doc/weft/CHANGELOG.md.gz.

 -- $(sed -n 's/^Maintainer: //p' "$root/deploy/package/debian/control")  $(date -R -d "@$SOURCE_DATE_EPOCH")
END
  quietly env -C "$build/deb" \
    dpkg-buildpackage --build=binary --no-sign --no-check-builddeps --host-type "$machine-linux-gnu"
  cp "$build"/weft_*.deb "$dir/"

  quietly rpmbuild -bb --define "_topdir $build/rpm" --define "version_ $version" \
    --define "source_ $root" --define "program_ $weft" --define "installer_ $installer" \
    --target "$machine" "$root/deploy/package/weft.spec"
  cp "$build"/rpm/RPMS/*/weft-*.rpm "$dir/"
done

cp "$root/deploy/install.sh" "$dir/"
"$root/deploy/image.sh" "$installer" "$version" "$dir/weft-image-$native.tar.gz"
(cd "$dir" && sha256sum -- * >SHA256SUMS)
ls -l "$dir"
