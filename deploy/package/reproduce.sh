#!/bin/sh
# Builds the static binary here and from a copy of the commit in another directory, and fails if the
# two differ. After `make dist`, only the copy is compiled.
set -eu
cd "$(dirname "$0")/../.."
changes=$(git status --porcelain --untracked-files=no)
[ -z "$changes" ] || { echo "reproduce.sh: the checkout has uncommitted changes; commit them first" >&2; exit 1; }
copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
# Under sudo, Cargo runs as another user.
chmod 755 "$copy"
git archive HEAD | tar -x -C "$copy"

first=$(deploy/build-static.sh "$(uname -m)")
second=$("$copy/deploy/build-static.sh" "$(uname -m)")
sha256sum "$first" "$second"
if ! cmp "$first" "$second"; then
  cp "$second" "$first.other"
  echo "reproduce.sh: the builds differ; compare $first with $first.other" >&2
  exit 1
fi
