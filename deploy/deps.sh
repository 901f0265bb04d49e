#!/bin/sh
# Installs the Debian packages that building, running and showing weft need, if they are missing, and
# those for each word that is given:
#   applications  PostgreSQL, Redis and their Python clients
#   bpf           to compile the fast path's programs
#   browser       to try the dashboard
#   clients       languages that look names up in their own way
#   cross         the C toolchain for arm64, and what builds virtual machines
#   engines       container engines that tests run
#   lint          the linters of make check
#   names         another resolver, and what measures them
#   packages      what makes and tries packages
#   peers         what benchmarks compare with
#   profiles      the tools that build the server profiles
#   recipes       the ACME test server, PostgreSQL, keepalived and WireGuard
#   web           what serves, spreads, scrapes and loads in tests and benchmarks
# Nothing is started.
set -eu

missing=
# need COMMAND PACKAGE: PACKAGE is missing where COMMAND is.
need() { command -v "$1" >/dev/null 2>&1 || missing="$missing $2"; }

# To build: the cryptographic library is C and assembler.
need cc gcc
need make make
[ -e /usr/include/stdlib.h ] || missing="$missing libc6-dev"
python3 -c 'import json' 2>/dev/null || missing="$missing python3"
# To run: the agent writes its rules with nft.
need nft nftables
need ip iproute2
# To test and to show.
need ping iputils-ping
need tcpdump tcpdump
need iperf3 iperf3
need ethtool ethtool
need socat socat
need dnsmasq dnsmasq-base
need dig bind9-dnsutils
need conntrack conntrack
need iptables-legacy iptables
need unshare util-linux
need ps procps
need valgrind valgrind
need curl curl
need openssl openssl
need faketime faketime
for word in "$@"; do
  case $word in
    applications)
      need pg_ctlcluster postgresql
      need redis-server redis-server
      [ -e /usr/lib/python3/dist-packages/psycopg2 ] || missing="$missing python3-psycopg2"
      [ -e /usr/lib/python3/dist-packages/redis ] || missing="$missing python3-redis"
      ;;
    bpf)
      need clang-14 clang-14
      need llvm-strip-14 llvm-14
      [ -e /usr/include/bpf/bpf_helpers.h ] || missing="$missing libbpf-dev"
      ;;
    browser)
      need chromium chromium
      ;;
    cross)
      need aarch64-linux-gnu-gcc gcc-aarch64-linux-gnu
      [ "$(uname -m)" = aarch64 ] || [ -e /usr/aarch64-linux-gnu/include/stdlib.h ] || missing="$missing libc6-dev-arm64-cross"
      need busybox busybox-static
      ;;
    engines)
      need dockerd docker.io
      need docker-compose docker-compose
      need busybox busybox-static
      need podman podman
      need conmon conmon
      need runc runc
      need lxc-start lxc
      [ -e /usr/lib/cni/portmap ] || missing="$missing containernetworking-plugins"
      ;;
    lint)
      need shellcheck shellcheck
      python3 -c 'import ensurepip' 2>/dev/null || missing="$missing python3-venv"
      ;;
    peers)
      need wg wireguard-tools
      ;;
    names)
      need dnsperf dnsperf
      need unbound unbound
      ;;
    clients)
      need musl-gcc musl-tools
      need go golang-go
      [ -e /usr/share/gocode/src/github.com/containerd/go-cni ] || missing="$missing golang-github-containerd-go-cni-dev"
      need javac default-jdk-headless
      need node nodejs
      [ -e /usr/share/doc/python3-pycares ] || missing="$missing python3-pycares"
      ;;
    packages)
      need dh debhelper
      need dpkg-buildpackage dpkg-dev
      need lintian lintian
      need rpmbuild rpm
      need rpmlint rpmlint
      need debootstrap debootstrap
      need ansible-playbook ansible-core
      ;;
    profiles)
      need mmdebstrap mmdebstrap
      need mke2fs e2fsprogs
      ;;
    recipes)
      need pebble pebble
      need pg_ctlcluster postgresql
      need keepalived keepalived
      need wg-quick wireguard-tools
      need wireguard-go wireguard-go
      ;;
    web)
      need nginx nginx-light
      need wrk wrk
      need haproxy haproxy
      need prometheus prometheus
      ;;
    *) echo "deps.sh: unknown group $word; expected applications, bpf, browser, clients, cross, engines, lint, names, packages, peers, profiles, recipes or web" >&2; exit 2 ;;
  esac
done

[ -n "$missing" ] || exit 0
if [ "$(id -u)" -ne 0 ]; then
  echo "deps.sh: missing packages:$missing; run this script as root, or install them yourself" >&2
  exit 1
fi
if ! command -v apt-get >/dev/null 2>&1; then
  echo "deps.sh: missing packages:$missing; this host has no apt-get, so install them yourself" >&2
  exit 1
fi
echo "deps.sh: installing$missing"
export DEBIAN_FRONTEND=noninteractive
# The tests start engines of their own: the packages shall start none of this host's.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap 'rm -f "$policy"' EXIT
  printf '#!/bin/sh\nexit 101\n' > "$policy"
  chmod 755 "$policy"
fi
apt-get -q -o DPkg::Lock::Timeout=300 update
# shellcheck disable=SC2086 # one word a package
apt-get -q -y -o DPkg::Lock::Timeout=300 install --no-install-recommends $missing
