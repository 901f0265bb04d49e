#!/bin/sh
# Requests a page five times a second, without retries. Prints the client's name and each result.
#
# Usage: visitor.sh NAME HOST PORT [SECONDS]    SECONDS is the time for which a lookup is cached.
expiry=0
while true; do
  if [ "$(date +%s)" -ge $expiry ]; then
    addresses=$(getent ahostsv4 "$2" | awk '/STREAM/ {print $1}')
    expiry=$(($(date +%s) + ${4:-0}))
  fi

  address=$(echo "$addresses" | shuf -n 1)
  if error=$(timeout 10 wget -qO /dev/null "http://$address:$3/passwd" 2>&1); then
    echo "$1 ok"
  else
    echo "$1 failed at $(date +%T): $error"
  fi
  sleep 0.2
done
