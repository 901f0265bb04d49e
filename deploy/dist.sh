#!/bin/sh
# Makes what is given out, in DIR: one static program for every distribution, packages, an image, checksums.
set -eu
root=$(cd "$(dirname "$0")/.." && pwd)
dir=${1:?usage: dist.sh DIR}
rm -rf "$dir"
mkdir -p "$dir"
dir=$(cd "$dir" && pwd)

target=$(rustc -vV | sed -n 's/^host: //p')
machine=${target%%-*}
version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$root/Cargo.toml" | head -n 1)
export SOURCE_DATE_EPOCH="${SOURCE_DATE_EPOCH:-$(git -C "$root" log -1 --format=%ct)}"

# With the C library in it, it runs wherever the kernel does.
program() { # TARGET
  RUSTFLAGS='-C target-feature=+crt-static' \
    cargo build --manifest-path "$root/Cargo.toml" --locked --profile dist --target "$1" -p weft-agent
  cp "$root/target/$1/dist/weft" "$dir/weft-linux-${1%%-*}"
}
program "$target"
# Other machines get the program alone.
case ${WEFT_ALSO_FOR:-} in
  aarch64)
    export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
    program aarch64-unknown-linux-gnu ;;
  ?*) echo "WEFT_ALSO_FOR=$WEFT_ALSO_FOR: only aarch64 is known" >&2; exit 2 ;;
esac
weft=$dir/weft-linux-$machine
cp "$root/deploy/install.sh" "$dir/"

build=$(mktemp -d)
trap 'rm -rf "$build"' EXIT
mkdir "$build/deb" "$build/rpm"
cp "$weft" "$build/deb/weft"
cp -r "$root/deploy/package/debian" "$build/deb/"
mkdir "$build/deb/notes"
cp "$root/CHANGELOG.md" "$build/deb/notes/"
cat >"$build/deb/debian/changelog" <<END
weft ($version) unstable; urgency=medium

  * See /usr/share/doc/weft/CHANGELOG.md.gz.

 -- $(sed -n 's/^Maintainer: //p' "$root/deploy/package/debian/control")  $(date -R -d "@$SOURCE_DATE_EPOCH")
END
(cd "$build/deb" && dpkg-buildpackage --build=binary --no-sign --no-check-builddeps) >"$build/deb.log" 2>&1 ||
  { cat "$build/deb.log" >&2; exit 1; }
cp "$build"/weft_*.deb "$dir/"

rpmbuild -bb --quiet --define "_topdir $build/rpm" --define "version_ $version" --define "source_ $root" \
  --define "program_ $weft" --target "$machine" "$root/deploy/package/weft.spec" >"$build/rpm.log" 2>&1 ||
  { cat "$build/rpm.log" >&2; exit 1; }
cp "$build"/rpm/RPMS/*/weft-*.rpm "$dir/"

"$root/deploy/image.sh" "$weft" "$version" "$dir/weft-image-$machine.tar.gz"
(cd "$dir" && sha256sum -- * >SHA256SUMS)
ls -l "$dir"
