#!/bin/sh
# Installs a kept file, and the fallback if the agent then does not start or keeps crashing. host.sh
# runs this in /var/lib/weft/upgrade, as a transient systemd unit.
#
# Usage: job.sh install|watch|revert PREFIX SECONDS FILE FALLBACK|none
set -u
action=$1 prefix=$2 seconds=$3 file=$4 fallback=$5
exec >>log 2>&1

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

start_unit() { # ACTION OPTIONS...
  next=$1
  shift
  systemd-run --quiet --collect -p WorkingDirectory="$PWD" --setenv PATH="$PATH" "$@" \
    /bin/sh job.sh "$next" "$prefix" "$seconds" "$file" "$fallback"
}

revert() {
  echo failed >outcome
  [ "$fallback" != none ] || return 0
  if runs "$(cat "files/$fallback.version")" || switch_to "$fallback"; then
    rm -f pending
    echo restored >outcome
  fi
}

restarts() { systemctl show --value -p NRestarts weft.service; }

# Succeeds if the agent crashes three times within an hour, before the command confirms it.
keeps_crashing() {
  installed=$(cat pending) && seen=$(restarts) || return
  crashes=0
  for _ in $(seq 1800); do
    sleep 2
    [ "$(cat pending 2>/dev/null)" = "$installed" ] || return
    # A restart by hand resets the counter.
    now=$(restarts) || continue
    crashes=$((crashes + (now > seen ? now - seen : 0))) seen=$now
    [ $crashes -lt 3 ] || break
  done
  # The operator may have installed another version since.
  [ $crashes -ge 3 ] && [ "$("$prefix/bin/weft" --version | head -n 1)" = "weft $(cat "files/$file.version")" ]
}

case $action in
  install)
    : >log
    started=$(date +%s)
    # This is done even if the version runs, because an interrupted installation may have missed the unit.
    if switch_to "$file"; then
      main_pid >pid
      [ "$fallback" = none ] || start_unit watch --unit weft-upgrade-watch.service
      echo installed >outcome
    else
      journalctl --quiet --no-pager --unit weft.service --since "@$started" --lines 15
      revert
    fi
    ;;
  # host.sh stops the watcher, but waits for the unit that installs.
  watch) ! keeps_crashing || start_unit revert --unit weft-upgrade.service --service-type oneshot ;;
  revert)
    echo "the new agent keeps crashing; reinstalling the previous version"
    revert
    ;;
esac
