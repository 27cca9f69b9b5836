#!/usr/bin/python3
"""The web application of compose.yaml: stores keys in PostgreSQL, Redis and etcd.

    shop migrate    creates the schema, and records $RELEASE
    shop serve      serves HTTP on port 8000, with the banner in /settings.json

    POST /STORE/KEY   stores a key in db, cache or etcd, and returns $RELEASE and the banner once it is on disk
    GET /STORE        lists the keys
    GET /health       succeeds while the process serves, whatever the state of the stores

Requests use pooled connections to the stores, or a new one if the path ends in "?new".
"""

import base64
import contextlib
import functools
import http.client
import http.server
import json
import os
import random
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg2

RELEASE = os.environ.get("RELEASE", "1")
# Stands for the time that a large framework needs to load, and to finish its background work.
START_SECONDS = 3
STOP_SECONDS = 2
# Time after which a connection to a host that sends nothing, not even an ACK, is given up.
DEAD_PEER_SECONDS = 4
RESPONSE_SECONDS = 20
ERRORS = (OSError, psycopg2.Error, http.client.HTTPException)


@functools.cache
def version() -> str:
    settings = json.loads(Path("/settings.json").read_text())
    return f"release {RELEASE}, banner {settings['banner']}"


def detect_dead_peer(connection: socket.socket) -> None:
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_PEER_SECONDS // 2)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_SECONDS * 1000)


def connect(host: str, port: int) -> socket.socket:
    connection = socket.create_connection((host, port), DEAD_PEER_SECONDS)
    connection.settimeout(RESPONSE_SECONDS)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    detect_dead_peer(connection)
    return connection


class Postgres:
    def __init__(self) -> None:
        self.connection = psycopg2.connect(
            host="db",
            user="postgres",
            password=Path("/run/secrets/db_password").read_text().strip(),
            gssencmode="disable",
            connect_timeout=RESPONSE_SECONDS,
            keepalives_idle=DEAD_PEER_SECONDS // 2,
            keepalives_interval=1,
            tcp_user_timeout=DEAD_PEER_SECONDS * 1000,
        )
        self.connection.autocommit = True

    def execute(self, statement: str, *values: str) -> list[str]:
        with self.connection.cursor() as cursor:
            cursor.execute(statement, values)
            return [row[0] for row in cursor] if cursor.description else []

    def add(self, key: str) -> None:
        self.execute("INSERT INTO orders VALUES (%s) ON CONFLICT DO NOTHING", key)

    def keys(self) -> list[str]:
        return self.execute("SELECT key FROM orders")


class Redis:
    def __init__(self) -> None:
        with connect("cache", 6379) as connection:
            self.connection = connection.makefile("rwb")

    def line(self) -> str:
        line = self.connection.readline().decode()
        if not line.endswith("\n") or line.startswith("-"):
            raise OSError(f"Redis returned {line!r}")
        return line.strip()

    def execute(self, command: str) -> int:
        self.connection.write(f"{command}\r\n".encode())
        self.connection.flush()
        return int(self.line()[1:])

    def add(self, key: str) -> None:
        self.execute(f"SADD orders {key}")

    def keys(self) -> list[str]:
        # Each member follows a line with its length.
        return [self.line() for _ in range(2 * self.execute("SMEMBERS orders"))][1::2]


class Etcd:
    def __init__(self) -> None:
        member = random.choice(["etcd1", "etcd2", "etcd3"])
        self.connection = http.client.HTTPConnection(member, 2379)
        self.connection.sock = connect(member, 2379)
        # A member without a leader holds requests, which another member may be able to serve.
        self.connection.sock.settimeout(DEAD_PEER_SECONDS)

    def execute(self, method: str, **fields: str) -> dict[str, Any]:
        body = {name: base64.b64encode(value.encode()).decode() for name, value in fields.items()}
        self.connection.request("POST", f"/v3/kv/{method}", json.dumps(body))
        response = self.connection.getresponse()
        if response.status != 200:
            raise OSError(f"etcd returned {response.read()!r}")
        return json.load(response)

    def add(self, key: str) -> None:
        self.execute("put", key=key)

    def keys(self) -> list[str]:
        entries = self.execute("range", key="\0", range_end="\0").get("kvs", [])
        return [base64.b64decode(entry["key"]).decode() for entry in entries]


Store = Postgres | Redis | Etcd


class Pool:
    """The idle connections to a store. Failed requests are repeated for `retry_seconds`."""

    def __init__(self, kind: type[Store], retry_seconds: float = 0) -> None:
        self.kind = kind
        self.retry_seconds = retry_seconds
        self.idle: list[Store] = []

    def run(self, request: Callable[[Store], Any], pooled: bool) -> Any:
        deadline = time.monotonic() + self.retry_seconds
        if pooled:
            # The pool may be empty, or older than the server. All requests are idempotent.
            with contextlib.suppress(IndexError, *ERRORS):
                return self.attempt(self.idle.pop(), request, pooled)
            self.idle.clear()
        while time.monotonic() < deadline:
            with contextlib.suppress(*ERRORS):
                return self.attempt(self.kind(), request, pooled)
            time.sleep(0.2)
        return self.attempt(self.kind(), request, pooled)

    def attempt(self, store: Store, request: Callable[[Store], Any], pooled: bool) -> Any:
        with contextlib.ExitStack() as cleanup:
            cleanup.callback(store.connection.close)
            result = request(store)
            if pooled:
                cleanup.pop_all()
                self.idle.append(store)
            return result


# Like etcd's own client, the application tries other members during an election.
POOLS = {"db": Pool(Postgres), "cache": Pool(Redis), "etcd": Pool(Etcd, RESPONSE_SECONDS)}
stopping = threading.Event()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def setup(self) -> None:
        super().setup()
        detect_dead_peer(self.connection)

    def route(self) -> tuple[int, str]:
        path, _, query = self.path.partition("?")
        match self.command, path.split("/")[1:]:
            case "GET", ["health"]:
                return 200, RELEASE
            case "GET", [name] if name in POOLS:
                return 200, "\n".join(POOLS[name].run(lambda store: store.keys(), query != "new"))
            case "POST", [name, key] if name in POOLS and key.isalnum():
                POOLS[name].run(lambda store: store.add(key), query != "new")
                return 200, version()
        return 404, "not found"

    def respond(self) -> None:
        try:
            status, text = self.route()
        except ERRORS as error:
            status, text = 500, repr(error)
        body = f"{text}\n".encode()
        self.send_response_only(status)
        self.send_header("Content-Length", str(len(body)))
        if stopping.is_set():
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_POST = respond


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128


def serve() -> None:
    signal.signal(signal.SIGTERM, lambda *_: stopping.set())
    # Invalid settings end the task here, before it gets requests.
    print(f"starting {version()}", flush=True)
    if not stopping.wait(START_SECONDS):
        threading.Thread(target=Server(("", 8000), Handler).serve_forever, daemon=True).start()
        stopping.wait()
        time.sleep(STOP_SECONDS)


def migrate() -> None:
    Postgres().execute(
        """CREATE TABLE IF NOT EXISTS orders (key text PRIMARY KEY);
        CREATE TABLE IF NOT EXISTS releases (name text PRIMARY KEY);
        INSERT INTO releases VALUES (%s) ON CONFLICT DO NOTHING""",
        RELEASE,
    )


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["serve"]:
            serve()
        case ["migrate"]:
            migrate()
        case _:
            sys.exit(__doc__)
