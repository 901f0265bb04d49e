#!/bin/bash
# The steps of `weft compose deploy` that run as the SSH user, after login.sh.
#
# Usage: user.sh FUNCTION ARGUMENT...
set -euo pipefail

run_docker() {
  $WEFT_SUDO docker "$@"
}

# DIRECTORY ARGUMENT...
compose() {
  cd "$1"
  # A build prints its log on standard output, which the operator would not see.
  [[ " $* " == *" config "* || $2 == version ]] || exec >&2
  # shellcheck disable=SC2086 # The command can have two words.
  $WEFT_SUDO $WEFT_COMPOSE --ansi never "${@:2}"
}

# COMMAND...
as_root() {
  [[ $WEFT_TOOLS ]] || exec "$@"
  # Turn logging off, or Docker would also write each archive to the container's log.
  run_docker run --rm -i --log-driver none --network none --init=false --userns host \
    --security-opt label=disable -v /:/host "$WEFT_TOOLS" chroot /host "$@"
}

# KIND FORMAT OPTION...: prints each object that `docker KIND ls` lists with the options.
inspect_all() {
  local ids list
  # An object can disappear between the two commands, so try again.
  for _ in 1 2 3; do
    ids=$(run_docker "$1" ls -q "${@:3}")
    [[ $ids ]] || return 0
    # shellcheck disable=SC2086 # Each ID is an argument.
    if list=$(run_docker "$1" inspect --format "$2" $ids); then
      echo "$list"
      return
    fi
  done
  return 1
}

# FORMAT [FILTER]
containers() {
  inspect_all container "$1" -a ${2:+--filter "$2"}
}

volumes() {
  inspect_all volume '{{json .}}'
}

# IMAGE: prints the image's configuration, or nothing if the image is missing.
image_config() {
  run_docker image inspect --format '{{json .Config}}' -- "$1" 2>/dev/null || true
}

# FILE CANDIDATE...: prints the first directory that has FILE, or else the first that can be written.
# A relative candidate is in the user's home.
find_directory() {
  local candidate parent
  cd || cd /
  for candidate in "${@:2}"; do
    if [[ -e $candidate/$1 ]]; then
      [[ ! -w $candidate ]] || realpath -- "$candidate"
      return
    fi
  done

  for candidate in "${@:2}"; do
    parent=$candidate
    until [[ -e $parent ]]; do parent=$(dirname -- "$parent"); done
    if [[ -d $parent && -w $parent ]]; then
      realpath -m -- "$candidate"
      return
    fi
  done
}

# DIRECTORY: describes those paths on standard input that exist, in fields that end with NUL.
list_files() {
  local paths
  mapfile -d '' paths
  cd "$1" 2>/dev/null || return 0
  # shellcheck disable=SC2016 # The inner shell expands it.
  printf '%s\0' "${paths[@]}" | xargs -0 sh -c 'find "$@" -maxdepth 0 -printf "%p\0%y\0%m\0%Ts\0%l\0"' sh 2>/dev/null || true
}

# DIRECTORY PATH: prints the path and its entries, each followed by NUL, if it exists.
list_entries() {
  [[ -e $1/$2 ]] || return 0
  cd "$1"
  find "./$2" -maxdepth 1 -print0 2>/dev/null || printf 'unreadable\0'
}

# DIRECTORY: prints the checksums of the readable files on standard input.
hash_files() {
  local paths
  mapfile -d '' paths
  cd "$1" 2>/dev/null || return 0
  printf '%s\0' "${paths[@]}" | xargs -0 sha256sum -z 2>/dev/null || true
}

# DIRECTORY: installs the files of an archive, unless it is incomplete.
install_files() {
  cd "$1"
  rm -rf .weft-files
  mkdir -m 700 .weft-files
  trap 'rm -rf .weft-files' EXIT

  tar -xpC .weft-files --no-same-owner --warning=no-timestamp
  rm .weft-files/.weft-complete
  cp -RPl --remove-destination .weft-files/. .
}

# FILE: prints the time of its last change and its text, if it exists.
read_file() {
  [[ -e $1 ]] || return 0
  stat -c %Y "$1"
  cat "$1"
}

# FILE SIZE: replaces the file with standard input, unless that is incomplete.
write_file() {
  local draft=${1%/*}/.weft-draft
  mkdir -p "${1%/*}"
  # An interrupted deployment can have left a draft that belongs to another user.
  rm -f "$draft"
  cat >"$draft"
  [[ $(stat -c %s "$draft") == "$2" ]]
  if cmp -s "$draft" "$1"; then
    rm "$draft"
    return
  fi

  chmod 644 "$draft"
  sync "$draft"
  mv -fT "$draft" "$1"
  sync "${1%/*}"
}

"$@"
