#!/bin/sh
# Copies programs into DIR, each to its PLACE there, with the libraries that they load.
# Prints the path of each library.
set -eu
dir=${1:?usage: rootfs.sh DIR PROGRAM=PLACE…}
shift

for pair in "$@"; do
  program=${pair%%=*} place=$dir/${pair#*=}
  mkdir -p "$(dirname "$place")"
  cp -L "$program" "$place"
  # A static program has none, and ldd says so by its exit code.
  for library in $(ldd "$program" 2>/dev/null | grep -oE '/[^ ]+' || true); do
    mkdir -p "$dir$(dirname "$library")"
    cp -L "$library" "$dir$library"
    echo "$library"
  done
done
