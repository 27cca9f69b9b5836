# One end of the port test of `swarm node add`. Changes nothing, and exits when its input ends.
# Requests and responses are lines of JSON: see probe.rs. The shell quotes it: use no apostrophes.
# Annotations that Python 3.6 cannot evaluate are strings.
import ctypes
import json
import os
import re
import socket
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from typing import Any

MAGIC = b"swrm"
WAIT_SECONDS = 4
RESEND_SECONDS = 0.25
SO_ATTACH_FILTER = 26
changed = threading.Condition()
arrived: "dict[int, str]" = {}
connected: "set[int]" = set()


def output(*command: str) -> str:
    try:
        return subprocess.check_output(
            command, stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL, timeout=10
        ).decode(errors="replace")
    except (OSError, subprocess.SubprocessError):
        return ""


def family(address: str) -> int:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def attempt(work: Callable, *arguments: object) -> Any:
    try:
        return work(*arguments)
    except (OSError, ValueError):
        return None


def spawn(*call: object) -> None:
    threading.Thread(target=attempt, args=call, daemon=True).start()


def source(toward: str) -> str:
    with socket.socket(family(toward), socket.SOCK_DGRAM) as unused:
        unused.connect((toward, 1))  # Only selects a route.
        return unused.getsockname()[0]


def describe(toward: "str | None") -> dict:
    listed = output("ip", "-o", "addr", "show", "scope", "global")
    firewall = None
    if "Status: active" in output("ufw", "status"):
        firewall = "Ufw"
    elif output("firewall-cmd", "--state").strip() == "running":
        firewall = "Firewalld"
    return {
        "addresses": re.findall(r"(\S+)\s+inet6? ([0-9a-f.:]+)", listed),
        "source": toward and attempt(source, toward),
        "firewall": firewall,
    }


def listen(token: str, address: str, tcp: "list[int]", udp: bool, expected: "list[int]") -> None:
    prefix, kind = MAGIC + token.encode(), family(address)

    def record(data: bytes, sender: tuple) -> None:
        number = attempt(int, data.partition(prefix)[2])
        if number in expected:
            with changed:
                arrived[number] = sender[0]
                changed.notify()

    def read(connection: socket.socket, sender: tuple) -> None:
        # The client closes first, so that the port is not left in TIME_WAIT.
        with connection:
            connection.settimeout(WAIT_SECONDS)
            record(connection.makefile("rb").read(200), sender)

    def accept(listener: socket.socket) -> None:
        while True:
            spawn(read, *listener.accept())

    def bind(port: int) -> None:
        listener = socket.socket(kind)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", port))
        listener.listen(128)
        spawn(accept, listener)

    def receive(raw: socket.socket) -> None:
        while True:
            record(*raw.recvfrom(200))

    for port in tcp:
        attempt(bind, port)  # If the port is in use, its owner accepts the connection.
    if udp:
        # A raw socket gets what has passed the firewall, whoever holds the port. The BPF filter
        # accepts only payloads that start with MAGIC, so that overlay traffic does not fill it.
        raw = socket.socket(kind, socket.SOCK_RAW, socket.IPPROTO_UDP)
        offset = 28 if kind == socket.AF_INET else 8
        steps = [(0x20, 0, 0, offset), (0x15, 0, 1, int.from_bytes(MAGIC, "big")), (6, 0, 0, 200), (6, 0, 0, 0)]
        code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
        raw.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", len(steps), ctypes.addressof(code)))
        spawn(receive, raw)


def send(token: str, tcp: "list[list]", udp: "list[list]", awaited: "list[int]") -> dict:
    def payload(number: int) -> bytes:
        return MAGIC + (token + str(number)).encode()

    def connect(number: int, address: str, port: int, is_probe: bool) -> None:
        with socket.create_connection((address, port), WAIT_SECONDS) as connection:
            if is_probe:
                connection.sendall(payload(number))
        with changed:
            connected.add(number)
            changed.notify()

    def emit(number: int, address: str, port: int) -> None:
        # From a random port, which opens no stateful firewall for the opposite direction.
        with socket.socket(family(address), socket.SOCK_DGRAM) as sender:
            sender.sendto(payload(number), (address, port))

    def repeat() -> None:
        while True:
            for path in udp:
                attempt(emit, *path)
            time.sleep(RESEND_SECONDS)

    spawn(repeat)
    for path in tcp:
        spawn(connect, *path)
    with changed:
        changed.wait_for(lambda: len(connected) == len(tcp) and set(awaited) <= set(arrived), WAIT_SECONDS)
        return {"connected": list(connected), "arrived": list(arrived.items())}


STEPS: "list[Callable]" = [describe, listen, send]
for step, line in zip(STEPS, sys.stdin):
    print(json.dumps(step(**json.loads(line))), flush=True)
sys.stdin.read()
os._exit(0)
