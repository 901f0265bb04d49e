#!/bin/sh
# Stands in for bash, which runs each step of a deployment. Names the steps that change a host, and
# disturbs the first one that the file `fault` selects and the file `skipped` does not list.
shared=/usr/local/shared
if [ "$1" != --norc ] || [ "${IN_STEP:-}" ] || [ ! -e $shared/fault ] || [ ! "${WEFT_COMPOSE:-}" ]; then
  exec /bin/bash "$@"
fi
export IN_STEP=1

case $5/${12:-} in
  as_root/write_record | as_root/marker) step="${12} ${13}" ;;
  as_root/* | as_writer/*) step=${12} ;;
  run_docker/*) step="docker $6" ;;
  write_file/*) step="write_file ${6##*/}" ;;
  compose/*) case " $(shift 6 && echo "$*") " in *" up "*) step=up ;; *) step=query ;; esac ;;
  *) step=$5 ;;
esac
case $step in
  write_file*)
    input=$(mktemp -p $shared)
    cat >"$input"
    exec <"$input"
    if cmp -s "$input" "$6"; then exec /bin/bash "$@"; fi
    ;;
  write_record* | install_files | receive | verify | retire* | remove_placeholder | repair_volume | attach* | up | rm) ;;
  build_image | load_image | 'docker tag') ;;
  'docker stop' | 'docker rm' | 'docker volume' | 'marker remove') ;;
  *) exec /bin/bash "$@" ;;
esac

# A name has no host in it, so that it is the same in every move.
read -r kind destination pattern <$shared/fault
if [ "$(hostname)" = "$destination" ]; then role='the destination'; else role='another host'; fi
activity=$(sed -n 's/ from h.$//; s/^h.: \([a-z]*ing \)/\1/p' $shared/progress | tail -n 1)
name="$step on $role, ${activity:-planning}"
echo "$name" >>$shared/steps
name="$name, $(grep -cxF "$name" $shared/steps)"
if ! echo "$name" | grep -q "^$pattern" || grep -qsxF "$name" $shared/skipped; then
  exec /bin/bash "$@"
fi

echo "$name" >$shared/disturbed
rm -f $shared/fault
case $kind/$step in
  kill/* | power/* | HUP/* | INT/* | TERM/*)
    touch $shared/reached
    while [ -e $shared/reached ]; do sleep 0.1; done
    case $kind in kill | power) exit 1 ;; *) exec /bin/bash "$@" ;; esac
    ;;
  corrupt/*) sed s/orders/ORDERS/ | /bin/bash "$@" ;;
  delay/*) sleep 6 && /bin/bash "$@" ;;
  fail/receive | fail/write_* | fail/install_files | fail/build_image | fail/load_image) head -c 10 | /bin/bash "$@" ;;
  *) exit 1 ;;
esac
