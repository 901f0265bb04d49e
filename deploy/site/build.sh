#!/bin/bash
# Builds the manual as a web site. Fails if a page is missing from the sidebar or a link is broken.
# Usage: deploy/site/build.sh DIRECTORY    replaces the directory's contents
set -euo pipefail
site=$(realpath -m "${1:?usage: deploy/site/build.sh DIRECTORY}")
cd "$(dirname "$0")/../.."
if [ -n "$(ls -A "$site" 2>/dev/null)" ] && [ ! -e "$site/toc.html" ]; then
  echo "$site contains files that are not an earlier site: name an empty directory" >&2
  exit 1
fi
.ci/tools mdbook

# The book keeps the repository's layout, so that relative links work in both.
book=$(mktemp -d)
trap 'rm -rf "$book"' EXIT
mkdir "$book/src"
sed 's|](|](docs/|; s|docs/\.\./||' docs/SUMMARY.md >"$book/src/SUMMARY.md"
pages=$(sed -n 's/.*](\(.*\))$/\1/p' "$book/src/SUMMARY.md")
if find docs -name '*.md' ! -name SUMMARY.md | grep -vxF "$pages" >&2; then
  echo "these pages are missing from the sidebar: add them to docs/SUMMARY.md" >&2
  exit 1
fi
{ echo "$pages"; find docs -type f ! -name '*.md'; } | xargs -d '\n' cp --parents -t "$book/src"
cp deploy/site/{book.toml,site.css,copy.js} "$book"

target/tools/bin/mdbook build --dest-dir "$site" "$book"
deploy/site/links.py "$site"
echo "Open file://$site/index.html"
