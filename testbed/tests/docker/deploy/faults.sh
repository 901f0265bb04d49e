#!/bin/sh
# Stands in for bash, which runs each step of a deployment. Lists the steps that change a host or copy
# data, and disturbs the one whose number or name is in the file `fault`.
shared=/usr/local/shared
if [ "$1" != --norc ] || [ "${IN_STEP:-}" ] || [ ! -e $shared/fault ] || [ ! "${WEFT_COMPOSE:-}" ]; then
  exec /bin/bash "$@"
fi
export IN_STEP=1

case $5 in
  as_root) step=${12} ;;
  run_docker) step=$6 ;;
  compose) case " $(shift 6 && echo "$*") " in *" up "*) step=up ;; *) step=query ;; esac ;;
  *) step=$5 ;;
esac
case $step in
  write_* | install_files | stop | receive | verify | retire* | rm | volume | remove_placeholder | attach* | up) ;;
  *) exec /bin/bash "$@" ;;
esac

echo "$step on $(hostname)" >>$shared/steps
read -r kind target <$shared/fault
[ "$target" = "$step" ] || [ "$target" = "$(wc -l <$shared/steps)" ] || exec /bin/bash "$@"

case $kind/$step in
  kill/*)
    touch $shared/reached
    while [ -e $shared/reached ]; do sleep 0.1; done
    exit 1
    ;;
  corrupt/*) sed s/orders/ORDERS/ | /bin/bash "$@" ;;
  fail/receive | fail/write_* | fail/install_files) head -c 10 | /bin/bash "$@" ;;
  *) exit 1 ;;
esac
