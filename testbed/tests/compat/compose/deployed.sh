#!/bin/sh
# Saves and restores what a deployment of the project `shop` leaves on a lab host.
#
# A recording has the host's files below /var/lib, its host.env, and two lists: `links.txt` has each
# symbolic link with its target, and `volumes.txt` has the arguments that create each volume.

# Git stores no times, so every file gets the same one. A recorded fingerprint then stays valid.
reset_times() {
  find "$@" -type f -exec touch -d @1700000000 {} +
}

list_links() {
  (cd /var/lib && find shop -type l -printf '%p %l\n')
}

list_volumes() {
  # shellcheck disable=SC2016 # a Go template
  docker volume ls -q | xargs -r docker volume inspect -f \
    '{{range $key, $value := .Labels}}--label={{$key}}={{$value}} {{end}}{{range $key, $value := .Options}}--opt={{$key}}={{$value}} {{end}}{{.Name}}'
}

# Prints the placeholders, and the names of the stored copies without their deployment's ID.
describe() {
  list_links | sed 's/^/link /'
  list_volumes | sed -n 's/^.* --opt=\(device=[^ ]*\).* /volume with \1: /p'
  find /var/lib -name '*.received' -o -name '*.retired' -o -name '*.from-image' | sed 's/\.[^.]*\(\.[a-z-]*\)$/.ID\1/'
}

# DIRECTORY
save() {
  mkdir -p "$1"
  cp /var/lib/weft-compose/host.env "$1"
  list_links >"$1/links.txt"
  list_volumes >"$1/volumes.txt"

  cd /var/lib || return
  for directory in shop keys weft-deploy docker/.weft-deploy docker/volumes/*/_data; do
    [ ! -d "$directory" ] || find "$directory" -type f -exec cp --parents --no-preserve=all -t "$1" {} +
  done
}

# DIRECTORY EDITS: the second argument is a sed script that replaces the recorded cluster's IDs.
restore() {
  xargs -r -L 1 docker volume create <"$1/volumes.txt"

  cd /var/lib || return
  for directory in shop keys weft-deploy docker; do
    [ -d "$1/$directory" ] || continue
    cp -r --no-preserve=all "$1/$directory" .
    (cd "$1" && find "$directory" -type f) | while read -r file; do
      sed -i "$2" "$file"
      reset_times "$file"
    done
  done
  while read -r link target; do ln -s "$target" "$link"; done <"$1/links.txt"

  # The first line of an override ends with a checksum of the rest, which has the IDs.
  for file in shop/compose.override*.yaml; do
    checksum=$(tail -n +2 "$file" | sha256sum | cut -c -12)
    sed -i "1s/Checksum: .*/Checksum: $checksum/" "$file"
  done
  chown -hR admin shop
}
