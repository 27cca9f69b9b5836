"""Writes to the application in deploy/production until standard input ends.

Usage: shop_clients.py CERTIFICATE HOST=ADDRESS...

Each host has a client with a kept connection for each store, and one client that always connects anew.
Prints a line of JSON for each request that has ended.
"""

import http.client
import itertools
import json
import random
import socket
import ssl
import sys
import threading
import time

STORES = ["db", "cache", "etcd"]
DEAD_PEER_SECONDS = 4
RESPONSE_SECONDS = 25
context = ssl.create_default_context(cafile=sys.argv[1])
keys = itertools.count()
output = threading.Lock()


class Connection(http.client.HTTPConnection):
    def __init__(self, address: str) -> None:
        super().__init__("shop.example")
        self.address = address

    def connect(self) -> None:
        plain = socket.create_connection((self.address, 443), DEAD_PEER_SECONDS)
        plain.settimeout(RESPONSE_SECONDS)
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_SECONDS * 1000)
        self.sock = context.wrap_socket(plain, server_hostname=self.host)


def write(host: str, address: str, store: str, is_kept: bool) -> None:
    connection = Connection(address)
    client = {"host": host, "store": store, "is_kept": is_kept}
    while True:
        time.sleep(random.uniform(0.5, 1.5))
        key, started = next(keys), time.monotonic()
        try:
            connection.request("POST", f"/{store}/{key}{'' if is_kept else '?new'}")
            response = connection.getresponse()
            text = response.read().decode().strip()
            result = {"Ok": text} if response.status == 200 else {"Err": f"{response.status} {text}"}
        except (OSError, http.client.HTTPException) as error:
            result = {"Err": repr(error)}
            connection.close()
        if not is_kept:
            connection.close()
        with output:
            seconds = time.monotonic() - started
            print(json.dumps({"client": client, "key": key, "seconds": seconds, "result": result}), flush=True)


kept = itertools.product(sys.argv[2:], STORES, [True])
new = zip(sys.argv[2:], itertools.cycle(STORES), itertools.repeat(False))
for node, store, is_kept in [*kept, *new]:
    threading.Thread(target=write, args=(*node.split("="), store, is_kept), daemon=True).start()
sys.stdin.read()
