#!/bin/sh
# Builds the release files for this host's architecture in DIR: a static binary, packages, a
# container image, licence texts, SBOMs and checksums. Fails if lintian or rpmlint reports an error.
# WEFT_ALSO_FOR=aarch64 adds a static binary and packages for arm64.
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:?usage: dist.sh DIR}
native=$(uname -m)
other=${WEFT_ALSO_FOR:-}
case $other in
  "$native") other= ;;
  aarch64 | '') ;;
  *) echo "WEFT_ALSO_FOR=$other: only aarch64 is supported" >&2; exit 2 ;;
esac
# Runs in one checkout take turns, because each starts by emptying its directory.
mkdir -p "$root/target"
exec 8>"$root/target/dist.lock"
flock 8
rm -rf "$dir"
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)

version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}"
# The native binary writes the packages' other files, which are the same for every architecture.
installer=$dir/weft-linux-$native

for machine in $native $other; do
  weft=$dir/weft-linux-$machine
  built=$("$root/deploy/build-static.sh" "$machine")
  cp "$built" "$weft"
  licences=$dir/licences-$machine.txt
  cp "${built%/*}/licences.txt" "$licences"
  cp "${built%/*}/sbom.cdx.json" "$dir/sbom-$machine.cdx.json"
  "$root/deploy/package/build.sh" "$version" "$machine" "$weft" "$installer" "$dir" "$licences"
done

cp "$root/deploy/install.sh" "$dir/"
"$root/deploy/image.sh" "$installer" "$version" "$dir/weft-image-$native.tar.gz" \
  "$dir/sbom-image-$native.cdx.json"

lintian --allow-root --fail-on error "$dir"/*.deb
rpmlint --config "$root/deploy/package/rpmlint.toml" "$dir"/*.rpm
(cd "$dir" && sha256sum -- * >SHA256SUMS)
ls -l "$dir"
