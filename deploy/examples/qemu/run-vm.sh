#!/bin/sh
# Runs a QEMU virtual machine on a weft network, and detaches it when QEMU exits. Run it as root.
#
# Usage: run-vm.sh NETWORK NAME [QEMU_OPTION...]
#
# weft attaches network namespaces, but a guest has its own network stack. The script therefore
# attaches an empty namespace, and passes its interface to the guest through macvtap. The guest must
# use that interface's MAC and IP addresses, because weft drops packets from any others.
set -eu
[ $# -ge 2 ] || { echo "usage: run-vm.sh NETWORK NAME [QEMU_OPTION...]" >&2; exit 2; }
network=$1
name=$2
shift 2

# Deleting the namespace also removes its endpoint.
ip netns add "$name"
trap 'ip netns delete "$name"' EXIT
trap 'exit 1' HUP INT TERM
weft attach "/run/netns/$name" --network "$network" --name "$name"

echo "Give the guest this MTU and address. The gateway is its default route and DNS server."
ip -n "$name" address show eth0
ip -n "$name" route show default

ip -n "$name" link add link eth0 name tap0 type macvtap mode passthru
ip -n "$name" link set tap0 up
mac=$(ip netns exec "$name" cat /sys/class/net/eth0/address)
device=$(ip netns exec "$name" sh -c 'cat /sys/class/net/tap0/macvtap/*/dev')
tap=/dev/weft-vm-$$
mknod -m 600 "$tap" c "${device%:*}" "${device#*:}"
exec 3<>"$tap"
rm "$tap"

qemu-system-x86_64 "$@" -netdev tap,fd=3,id=net -device "virtio-net-pci,netdev=net,mac=$mac"
