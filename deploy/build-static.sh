#!/bin/sh
# Builds the static release binary for MACHINE and prints its path. MACHINE is this host's
# architecture, as `uname -m` prints it, or aarch64. licences.txt and sbom.cdx.json are written
# beside the binary, whose ELF section .licences also holds the licence texts.
set -eu
machine=${1:?usage: build-static.sh MACHINE}
cd "$(dirname "$0")/.."
target=$machine-unknown-linux-gnu
dir=$PWD/target
# Builds in one checkout take turns, because they write the same files.
mkdir -p "$dir"
exec 9>"$dir/static.lock"
flock 9

# The binary records whether the checkout is dirty, but Cargo does not notice a change to a page.
changes=$(git --git-dir=.git status --porcelain --untracked-files=no 2>/dev/null || true)
state=clean
[ -z "$changes" ] || state=dirty
if ! grep -qsx "$state" "$dir/static.state"; then
  touch agent/src/main.rs
  echo "$state" >"$dir/static.state"
fi

if [ "$machine" != "$(uname -m)" ]; then
  [ "$machine" = aarch64 ] || { echo "build-static.sh: cannot cross-compile for $machine" >&2; exit 2; }
  export CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc
fi
[ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target" >&2
# Under sudo, Cargo's directory is not below $HOME.
home=$(cargo metadata --locked --format-version 1 --filter-platform "$target" |
  sed -n 's|.*"manifest_path":"\([^"]*\)/registry/src/.*|\1|p')
# Panic messages contain source paths, which must not depend on where the binary is built.
# The binary contains no date, but a change of SOURCE_DATE_EPOCH would recompile the C libraries.
# If LLVM 22 promotes stores out of loops at link time, its output varies with its heap addresses.
# `cargo rustc` disables that promotion only for main.rs and the link.
CARGO_ENCODED_RUSTFLAGS=$(printf '%s\037%s\037%s' -Ctarget-feature=+crt-static \
  "--remap-path-prefix=${home:-${CARGO_HOME:-$HOME/.cargo}}=/cargo" "--remap-path-prefix=$dir=/target") \
  env -u SOURCE_DATE_EPOCH \
  cargo rustc --locked --profile dist --target "$target" --target-dir "$dir" -p weft-agent --bin weft \
  -- -Cllvm-args=-disable-licm-promotion

out=$dir/$target/static
deploy/package/notices.py "$machine" "$out.new"
"$machine-linux-gnu-objcopy" --add-section ".licences=$out.new/licences.txt" "$dir/$target/dist/weft" "$out.new/weft"
# The caller of an earlier build may still be reading its files, so each is replaced whole.
mkdir -p "$out"
mv "$out.new"/* "$out"
echo "$out/weft"
