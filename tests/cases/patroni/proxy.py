"""Tests the HAProxy configuration in the first argument against stand-ins for DNS, Patroni and PostgreSQL.

It needs a network namespace of its own. Clients connect all the time; none may hang or reach a standby.
"""

import contextlib
import http.server
import json
import socket
import socketserver
import subprocess
import sys
import threading
import time
from typing import ClassVar

TIMEOUT_SECONDS = 30
DNS_ADDRESS = "127.0.0.12"
NXDOMAIN = 3
REFUSED = 5
socketserver.TCPServer.allow_reuse_address = True


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out until {what}"
        time.sleep(0.02)


def serve(server):
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
    return server


def stop(server):
    server.shutdown()
    server.server_close()


class Member:
    """Patroni's API, and a database that greets with its name and role and then keeps the session open."""

    def __init__(self, number, role):
        self.name = f"member{number}"
        self.address = f"127.0.1.{number}"
        self.role = role
        self.state = "running"
        self.has_lease = role == "primary"
        self.checks = 0
        member = self

        class Api(http.server.BaseHTTPRequestHandler):
            def do_OPTIONS(self):
                self.send_response(200 if member.has_lease else 503)
                self.end_headers()
                member.checks += 1

            def do_GET(self):
                self.do_OPTIONS()
                role = "primary" if member.state == "stopped" else member.role
                status = {"state": member.state, "role": role, "patroni": {"name": member.name}}
                self.wfile.write(json.dumps(status).encode())

            def log_message(self, *_):
                pass

        class Database(socketserver.BaseRequestHandler):
            def handle(self):
                with contextlib.suppress(ConnectionError):
                    self.request.recv(100)
                    self.request.sendall(f"{member.name} {member.role}".encode())
                    self.request.recv(1)

        self.api = serve(http.server.ThreadingHTTPServer((self.address, 8008), Api))
        self.database = serve(socketserver.ThreadingTCPServer((self.address, 5432), Database))

    def wait_for_checks(self, count):
        count += self.checks
        wait_until(f"{self.name} is checked", lambda: self.checks >= count)


class Dns(socketserver.BaseRequestHandler):
    records: ClassVar[dict[str, str]] = {}
    missing = NXDOMAIN

    def handle(self):
        query, sock = self.request
        question = query[12 : query.index(0, 12) + 5]
        address = Dns.records.get(question[1 : 1 + question[0]].decode())
        answer = b""
        if address and question.endswith(b"\0\1\0\1"):
            answer = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(address)
        header = bytes([0x81, 0x80 | (0 if address else Dns.missing), 0, 1, 0, bool(answer), 0, 0, 0, 0])
        sock.sendto(query[:2] + header + question + answer, self.client_address)


def connect():
    session = socket.create_connection(("127.0.0.1", 5432), TIMEOUT_SECONDS)
    session.sendall(b"startup")
    return session


class Clients:
    """Opens a session every few milliseconds, each in a thread of its own, and collects the results."""

    def __init__(self):
        self.results = set()
        self.threads = []
        self.is_done = threading.Event()
        self.starter = threading.Thread(target=self.run, daemon=True)
        self.starter.start()

    def run(self):
        while not self.is_done.wait(0.03):
            self.threads.append(threading.Thread(target=self.attempt, daemon=True))
            self.threads[-1].start()

    def attempt(self):
        try:
            with connect() as session:
                self.results.add(session.recv(100).decode() or "error")
        except TimeoutError:
            self.results.add("hang")
        except ConnectionError:
            self.results.add("error")

    def wait_for(self, result):
        wait_until(f"a client's result is '{result}'", lambda: result in self.results)

    def expect(self, *allowed):
        self.is_done.set()
        self.starter.join()
        for thread in self.threads:
            thread.join()
        assert self.results and self.results <= set(allowed), self.results


@contextlib.contextmanager
def proxy(*members):
    """Runs HAProxy. Only these members have a DNS record."""
    Dns.records = {member.name: member.address for member in members}
    # All addresses are local here, so the members' port must be left to them. 127.0.0.11 is the node's DNS server.
    with open(sys.argv[1]) as original, open("/tmp/haproxy.cfg", "w") as copy:
        copy.write(original.read().replace("bind :5432", "bind 127.0.0.1:5432").replace("127.0.0.11", DNS_ADDRESS))
    with subprocess.Popen(["haproxy", "-f", "/tmp/haproxy.cfg"]) as process:
        try:
            yield
        finally:
            process.kill()


def wait_for_primary(member):
    clients = Clients()
    clients.wait_for(f"{member.name} primary")
    clients.expect("error", f"{member.name} primary")


def start_with_standbys(one, two, three):
    clients = Clients()
    with proxy(one, two, three):
        for member in one, two, three:
            member.wait_for_checks(2)
        clients.wait_for("member1 primary")
        clients.expect("error", "member1 primary")


def start_without_a_primary(one, two, three):
    clients = Clients()
    with proxy(three):
        three.wait_for_checks(2)
        clients.expect("error")


def standbys_return_after_the_start(one, two, three):
    with proxy(one):
        wait_for_primary(one)
        for Dns.missing, member in (REFUSED, two), (NXDOMAIN, three):
            clients = Clients()
            one.wait_for_checks(2)
            Dns.records[member.name] = member.address
            member.wait_for_checks(2)
            clients.expect("member1 primary")


def switchover(one, two, three):
    with proxy(one, two, three):
        wait_for_primary(one)
        with connect() as idle:
            greeting = idle.recv(100)
            assert greeting == b"member1 primary", greeting
            clients = Clients()
            stop(one.database)
            one.has_lease = False
            with contextlib.suppress(ConnectionError):
                assert idle.recv(1) == b"", "the former primary's session is open"
        two.has_lease = True
        two.wait_for_checks(2)
        two.role = "primary"
        clients.wait_for("member2 primary")
        clients.expect("error", "member1 primary", "member2 primary")


def primary_starts_read_only(one, two, three):
    one.state, one.role = "stopped", "replica"
    clients = Clients()
    with proxy(one, two, three):
        one.wait_for_checks(3)
        one.state, one.role = "running", "primary"
        clients.wait_for("member1 primary")
        clients.expect("error", "member1 primary")


def primary_stops(one, two, three):
    with proxy(one, two, three):
        wait_for_primary(one)
        clients = Clients()
        del Dns.records[one.name]
        stop(one.database)
        stop(one.api)
        two.wait_for_checks(5)
        clients.expect("error", "member1 primary")


def primary_drops_packets(one, two, three):
    with proxy(one, two, three):
        wait_for_primary(one)
        stop(one.database)
        # The kernel drops SYNs while the queue of a listener is full.
        with socket.create_server((one.address, 5432), backlog=0) as full, socket.create_connection(full.getsockname()):
            clients = Clients()
            one.wait_for_checks(1)
            stop(one.api)
            two.wait_for_checks(4)
            clients.expect("error")


serve(socketserver.UDPServer((DNS_ADDRESS, 53), Dns))
failed = []
for case in (
    start_with_standbys,
    start_without_a_primary,
    standbys_return_after_the_start,
    switchover,
    primary_starts_read_only,
    primary_stops,
    primary_drops_packets,
):
    members = [Member(1, "primary"), Member(2, "replica"), Member(3, "replica")]
    try:
        case(*members)
    except AssertionError as error:
        failed.append(f"{case.__name__}: {error}")
    for member in members:
        stop(member.api)
        stop(member.database)
sys.exit("\n".join(failed) or None)
