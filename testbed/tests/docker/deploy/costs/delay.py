"""Runs a command, and delays its input as a long link would, without limiting the rate.

Usage: delay.py SECONDS COMMAND...
"""

import os
import subprocess
import sys
import time
from contextlib import suppress
from queue import SimpleQueue
from threading import Thread

DELAY = float(sys.argv[1])

# Each chunk has the time at which it is due. An empty one ends the input.
chunks: SimpleQueue[tuple[float, bytes]] = SimpleQueue()


def receive() -> None:
    while chunk := os.read(sys.stdin.fileno(), 65536):
        chunks.put((time.monotonic() + DELAY, chunk))
    chunks.put((time.monotonic() + DELAY, b""))


def deliver(descriptor: int) -> None:
    with suppress(BrokenPipeError), open(descriptor, "wb") as pipe:
        while True:
            due, chunk = chunks.get()
            time.sleep(max(0, due - time.monotonic()))
            if not chunk:
                return
            pipe.write(chunk)
            pipe.flush()


def main() -> None:
    read_end, write_end = os.pipe()
    command = subprocess.Popen(sys.argv[2:], stdin=read_end)
    Thread(target=receive, daemon=True).start()
    Thread(target=deliver, args=[write_end], daemon=True).start()
    sys.exit(command.wait())


if __name__ == "__main__":
    main()
