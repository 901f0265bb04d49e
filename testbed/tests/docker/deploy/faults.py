"""Stands between a deployment and a host's executor, and disturbs one request.

Usage: faults.py WEFT ARGUMENT...

Each request that changes the host is a step, with a name such as `receive on the destination,
copying volume data, 1`. The first step that the file `fault` selects is disturbed, unless the file
`skipped` lists it. The file `spared` has a number of such steps to add to that list first.
"""

import fcntl
import json
import os
import re
import socket
import struct
import subprocess
import sys
import threading
import time
from pathlib import Path

SHARED = Path("/usr/local/shared")
HEADER = struct.Struct(">cI")
REQUEST, INPUT, END, ABORT, FAILURE = b"Q", b"I", b"E", b"A", b"f"

STEPS = {
    "BuildArchive": "build_image",
    "BuildInPlace": "build_image",
    "CreateVolume": "docker volume",
    "InstallFiles": "install_files",
    "LoadImage": "load_image",
    "ReceiveData": "receive",
    "RemoveFiles": "rm",
    "RemovePlaceholder": "remove_placeholder",
    "RemoveVolume": "docker volume",
    "RepairVolume": "repair_volume",
    "TagImage": "docker tag",
    "Up": "up",
    "VerifyCopy": "verify",
}
# These requests fail in the middle of their input. All others fail before they start.
STREAMS = {"BuildArchive", "InstallFiles", "LoadImage", "ReceiveData"}


def main():
    # Leave the deployment's process group, as the executor does.
    if os.getpgrp() != os.getpid():
        os.setsid()
    executor = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE)
    threading.Thread(target=forward, args=[executor.stdin], daemon=True).start()
    os._exit(executor.wait())


def forward(executor):
    """Passes the client's frames on. The executor's own go straight to the client."""
    fault = None
    with executor:
        for kind, payload in read_frames(sys.stdin.buffer):
            if kind == REQUEST:
                [(request, fields)] = json.loads(payload).items()
                fault = choose_fault(step_of(request, fields))
                if not admit(request, fault):
                    continue
            elif fault == "corrupt" and kind == INPUT:
                payload = payload.replace(b"orders", b"ORDERS")
            elif fault == "fail" and kind in (INPUT, END):
                write_frame(executor, INPUT, payload[:10])
                kind, payload = ABORT, b""
            write_frame(executor, kind, payload)


def admit(request, fault):
    """Carries out the part of a fault that precedes a request. Returns whether the request runs."""
    if fault == "delay":
        time.sleep(6)
    if fault in ("kill", "power", "HUP", "INT", "TERM"):
        reached = SHARED / "reached"
        reached.touch()
        while reached.exists():
            time.sleep(0.1)

    if fault == "fail" and request not in STREAMS:
        write_frame(sys.stdout.buffer, FAILURE, b"the test has failed this step")
        return False
    return fault not in ("kill", "power")


def step_of(request, fields):
    """Returns the kind of step, or None if the request changes nothing."""
    if request == "WriteRecord":
        return f"write_record {fields['name']}"
    if request == "WriteFiles":
        changed = [Path(file["path"]).name for file in fields["files"] if is_changed(file)]
        return f"write_file {changed[-1]}" if changed else None
    if request in ("ControlContainers", "ControlServices"):
        return {"Stop": "docker stop", "Remove": "docker rm"}.get(fields["verb"])
    if request == "Retire":
        return "retire_directory" if fields["leaves_placeholder"] else "retire"
    if request == "Attach":
        return "attach_volume" if fields["aside"] else "attach"
    if request == "Marker":
        return "marker remove" if fields["verb"] == "Remove" else None
    return STEPS.get(request)


def is_changed(file):
    path = Path(file["path"])
    return not path.exists() or path.read_bytes() != file["text"].encode()


def choose_fault(step):
    """Counts a step, and returns the kind of fault that it gets, if any."""
    if step is None:
        return None

    with open(SHARED / "steps") as lock:
        # The hosts work at the same time, and only one of them may take the fault.
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (SHARED / "fault").exists():
            return None
        [fault, destination, pattern] = read_lines("fault")[0].split(" ", 2)

        name = count(describe(step, destination))
        if name in read_lines("skipped") or not matches(name, pattern) or spare(name):
            return None
        append("disturbed", name)
        (SHARED / "fault").unlink()
        return fault


def describe(step, destination):
    """Names no host, so that the description is the same in every move."""
    role = "the destination" if socket.gethostname() == destination else "another host"
    activities = re.findall(r"(?m)^h.: ([a-z]*ing .*?)(?: from h.)?$", (SHARED / "progress").read_text())
    return f"{step} on {role}, {activities[-1] if activities else 'planning'}"


def count(description):
    append("steps", description)
    return f"{description}, {read_lines('steps').count(description)}"


def matches(name, pattern):
    return subprocess.run(["grep", "-q", f"^{pattern}"], input=name.encode(), check=False).returncode == 0


def spare(name):
    [remaining] = map(int, read_lines("spared") or ["0"])
    if remaining > 0:
        (SHARED / "spared").write_text(str(remaining - 1))
        append("skipped", name)
    return remaining > 0


def read_lines(name):
    path = SHARED / name
    return path.read_text().splitlines() if path.exists() else []


def append(name, line):
    with open(SHARED / name, "a") as file:
        print(line, file=file)


def read_frames(stream):
    while len(header := stream.read(HEADER.size)) == HEADER.size:
        kind, length = HEADER.unpack(header)
        payload = stream.read(length)
        if len(payload) == length:
            yield kind, payload


def write_frame(stream, kind, payload):
    stream.write(HEADER.pack(kind, len(payload)) + payload)
    stream.flush()


main()
