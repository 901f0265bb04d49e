#!/bin/sh
# Installs a kept file, and the fallback if the agent then does not start. host.sh runs this in
# /var/lib/weft/upgrade, as a transient systemd unit.
#
# Usage: job.sh PREFIX SECONDS FILE FALLBACK|none
set -u
prefix=$1 seconds=$2 file=$3 fallback=$4
exec >log 2>&1

main_pid() { systemctl show --value -p MainPID weft.service; }

# Succeeds if both the installed binary and the agent have the version $1.
runs() {
  [ "$("$prefix/bin/weft" version --format json 2>/dev/null | grep -oF "\"$1\"" | wc -l)" = 2 ]
}

switch_to() { # FILE
  version=$(cat "files/$1.version") || return
  before=$(main_pid)
  sh install.sh --prefix "$prefix" "files/$1" || return
  deadline=$(($(date +%s) + seconds))
  # The installers do not start a failed agent, and policy-rc.d can forbid a package's restart.
  case $(main_pid) in
    0 | "$before") timeout "$seconds" systemctl restart weft.service || return ;;
  esac
  until runs "$version"; do
    [ "$(date +%s)" -lt $deadline ] || return
    sleep 1
  done
  case $version in
    0.3.*)
      # That release does not know the later routing of NAT aliases, and would leave it in place.
      for family in -4 -6; do
        while ip $family rule delete lookup 30566; do :; done
      done 2>/dev/null
      nft delete table inet weft-aliases 2>/dev/null
      ;;
  esac
  return 0
}

started=$(date +%s)
# This is done even if the version runs, because an interrupted installation may have missed the unit.
if switch_to "$file"; then
  main_pid >pid
  echo installed >outcome
  exit 0
fi
journalctl --quiet --no-pager --unit weft.service --since "@$started" --lines 15
[ "$fallback" != none ] || exit 0
if runs "$(cat "files/$fallback.version")" || switch_to "$fallback"; then
  rm pending
  echo restored >outcome
fi
