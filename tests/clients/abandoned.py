"""Attaches to a silent container many times, and disconnects all clients but one.

Arguments: a Docker socket and a container. Prints the output that the remaining client gets.
"""

import socket
import sys


def attach():
    client = socket.socket(socket.AF_UNIX)
    client.settimeout(120)
    client.connect(sys.argv[1])
    target = f"/containers/{sys.argv[2]}/attach?stream=1&stdout=1"
    client.sendall(f"POST {target} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\r\n".encode())
    assert b" 101 " in client.recv(4096)
    client.shutdown(socket.SHUT_WR)
    return client


kept = attach()
for _ in range(5):
    attach().close()
print("attached", flush=True)
print(kept.recv(4096)[8:].decode(), flush=True)
