# shellcheck shell=sh
# Functions for the transcripts. The test sets DIR, DRIVER and HOST, the host's address.

export DRIVER IPAM=default GATEWAY=
if [ "$DRIVER" = weft ]; then IPAM=weft GATEWAY=--opt=weft.gateway=true; fi

# compose PROJECT ARGUMENT...: runs Compose with PROJECT.yaml.
compose() { docker-compose -f "$DIR/$1.yaml" -p "$@"; }

# net [OPTION]... NAME: creates a network with the driver under test.
net() { docker network create --label scenario -d "$DRIVER" --ipam-driver "$IPAM" "$@" >/dev/null; }

# bridge [OPTION]... NAME: creates a bridge network, on both hosts.
bridge() { docker network create --label scenario "$@" >/dev/null; }

# serve NAME [OPTION]...: starts a container that serves its name over HTTP.
serve() {
  name=$1
  shift
  docker run -d --label scenario --stop-signal KILL --dns-opt timeout:5 --name "$name" "$@" \
    "${IMAGE:-weft-test}" sh -c "echo $name >/tmp/index.html; exec httpd -f -h /tmp" >/dev/null
}

# look CONTAINER NAME...: resolves each name. Prints the containers that have the addresses, or the
# exit code of getent.
look() {
  client=$1
  shift
  owners=$(docker ps -q | xargs docker inspect -f \
    '{{range .NetworkSettings.Networks}}{{printf "%s %s\n%s %s\n" .IPAddress $.Name .GlobalIPv6Address $.Name}}{{end}}')
  for name in "$@"; do
    if found=$(docker exec "$client" getent ahosts "$name"); then
      found=$(printf '%s\n%s\n' "$owners" "$found" | awk '
        $2 ~ /^\// { owner[$1] = substr($2, 2) }
        $2 == "STREAM" { print ($1 in owner) ? owner[$1] : $1 }' | tr _ - | sort | xargs)
    else
      found="[$?]"
    fi
    echo "$name: $found"
  done
}

# get CONTAINER HOST[:PORT]: prints a web server's name.
get() { docker exec "$1" timeout 5 wget -qO- "http://$2/"; }

# reach CONTAINER ADDRESS: succeeds if the address replies to a ping.
reach() { docker exec "$1" ping -n -c 1 -W 2 "$2" >/dev/null; }

# address CONTAINER: prints the IPv4 address of a container that has one network.
address() { docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1"; }

# inside CONTAINER COMMAND...: runs a program of the host in a container's network namespace.
inside() {
  pid=$(docker inspect -f '{{.State.Pid}}' "$1")
  shift
  nsenter --net="/proc/$pid/ns/net" "$@"
}

# fetch HOST:PORT: prints the name of the web server behind a port of the host.
fetch() { curl -gsS --noproxy '*' -m 5 "http://$1/"; }

# Removes the containers and networks of a scenario.
clean() {
  docker ps -aq --filter label=scenario | xargs -r docker rm -f >/dev/null
  docker network ls -q --filter label=scenario | xargs -r docker network rm >/dev/null
}
