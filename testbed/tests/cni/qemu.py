#!/usr/bin/env python3
"""Stands in for QEMU. The guest is a network namespace with a web server and a TAP device.

Usage: qemu.py DIR -netdev tap,fd=FD,... -device ...,mac=MAC

The guest takes its settings from DIR/vm.log, where run-vm.sh has printed them. It serves DIR until
DIR/power-off exists.
"""

import ctypes
import fcntl
import os
import re
import select
import struct
import subprocess
import sys
from pathlib import Path

CLONE_NEWNET = 0x40000000
TUNSETIFF = 0x400454CA
IFF_TAP = 0x0002
IFF_NO_PI = 0x1000
IFF_VNET_HDR = 0x4000


def find(pattern: str, text: str) -> str:
    match = re.search(pattern, text)
    if match is None:
        sys.exit(f"found no {pattern} in {text}")
    return match[1]


def create_guest(mac: str, settings: str) -> int:
    """Moves this process into a new network namespace, and returns the guest's network card."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")

    # A macvtap device puts a virtio header before each frame, so the TAP device must too.
    card = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(card, TUNSETIFF, struct.pack("16sH22x", b"eth0", IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))

    mtu = find(r"mtu (\d+)", settings)
    address = find(r"inet (\S+)", settings)
    gateway = find(r"default via (\S+)", settings)
    for command in [
        f"ip link set eth0 address {mac} mtu {mtu} up",
        f"ip address add {address} dev eth0",
        f"ip route add default via {gateway}",
    ]:
        subprocess.run(command.split(), check=True)
    return card


def main() -> None:
    directory = Path(sys.argv[1])
    options = " ".join(sys.argv[2:])
    macvtap = int(find(r"fd=(\d+)", options))
    card = create_guest(find(r"mac=(\S+)", options), (directory / "vm.log").read_text())
    server = subprocess.Popen(["busybox", "httpd", "-f", "-h", directory])

    while not (directory / "power-off").exists():
        readable, _, _ = select.select([macvtap, card], [], [], 0.1)
        for source in readable:
            os.write(card if source == macvtap else macvtap, os.read(source, 1 << 17))
    server.kill()


if __name__ == "__main__":
    main()
