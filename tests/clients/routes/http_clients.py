"""Sends a case with one of several clients. Each returns the parts of the response that it can see."""

import hashlib
import http.client
import json
import socket
import ssl
import subprocess
from pathlib import Path

from harness import CERTIFICATE, HERE
from http_cases import lines, payload

HOST = "shop.example"
TIMEOUT = 20
# Python's own limit is 100.
http.client._MAXHEADERS = 2000


def digest(body):
    return hashlib.sha256(body).hexdigest()


def connect(server):
    stream = socket.create_connection((server.address, server.port), TIMEOUT)
    return ssl.create_default_context(cafile=CERTIFICATE).wrap_socket(stream, server_hostname=HOST) if server.tls else stream


def parse_head(head):
    first, *fields = head.split("\r\n")
    return int(first.split(" ")[1]), [[name, value.strip(" \t")] for name, _, value in (it.partition(":") for it in fields)]


def with_curl(client, server, case, headers):
    version = client.split()[1] if server.tls else client.split()[1].replace("http2", "http1.1")
    words = ["curl", "-sS", version, "--max-time", str(TIMEOUT), "--cacert", CERTIFICATE, "--request-target", case.target,
             "--connect-to", f"::{server.address}:{server.port}", "--dump-header", "head", "--output", "body"]
    words += ["--head"] if case.method == "HEAD" else ["--request", case.method]
    if case.size is not None:
        words += ["--data-binary", "@-", *(["-H", "Transfer-Encoding: chunked"] if case.chunked else [])]
    if "Expect" not in dict(headers):
        words += ["-H", "Expect:"]
    for name, value in headers:
        words += ["-H", (f"{name}: {value}" if value else f"{name};").encode("latin-1")]
    Path("body").write_bytes(b"")
    done = subprocess.run([*words, f"http{'s' * server.tls}://{HOST}"], input=payload(case.size or 0), capture_output=True, check=False)
    if done.returncode != 0:
        return {"error": done.stderr.decode()}
    heads = [parse_head(it) for it in Path("head").read_bytes().decode("latin-1").split("\r\n\r\n") if it.startswith("HTTP/")]
    body = b"" if case.method == "HEAD" else Path("body").read_bytes()
    return {"status": heads[-1][0], "headers": heads[-1][1], "informational": [it[0] for it in heads[:-1]], "body": digest(body)}


def with_python(server, case, headers):
    connection = http.client.HTTPConnection(HOST)
    with connect(server) as connection.sock:
        connection.putrequest(case.method, case.target)
        if case.size is not None:
            headers = [*headers, ("Transfer-Encoding", "chunked") if case.chunked else ("Content-Length", case.size)]
        for name, value in headers:
            connection.putheader(name, value)
        connection.endheaders(None if case.size is None else payload(case.size), encode_chunked=case.chunked)
        return read(connection.getresponse())


def read(response):
    return {"status": response.status, "reason": response.reason, "headers": response.getheaders(), "body": digest(response.read())}


def with_socket(server, case, headers):
    with connect(server) as stream:
        stream.sendall(f"{case.method} {case.target} HTTP/1.1\r\nHost: {HOST}\r\n{lines(headers)}\r\n{case.raw_body}".encode("latin-1"))
        response = http.client.HTTPResponse(stream)
        response.begin()
        if response.status != 101:
            return read(response)
        stream.sendall(b"no longer <http>\n")
        return {"status": 101, "headers": response.getheaders(), "body": response.fp.readline().decode()}


class Clients:
    """As a context manager, it keeps one Node.js process for all requests."""

    def __enter__(self):
        self.node = subprocess.Popen(["node", HERE / "http_client.js"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        return self

    def __exit__(self, *_):
        self.node.terminate()
        self.node.wait()

    def with_node(self, client, server, case, headers):
        Path("upload").write_bytes(payload(case.size or 0))
        request = {**server._asdict(), "http2": server.tls and client == "node http2", "method": case.method, "path": case.target,
                   "headers": headers, "size": case.size, "chunked": case.chunked}
        print(json.dumps(request), file=self.node.stdin, flush=True)
        return json.loads(self.node.stdout.readline())

    def send(self, client, server, case, headers):
        """A published port has no TLS, so the clients of HTTP/2 use HTTP/1.1 there."""
        if client.startswith("curl"):
            return with_curl(client, server, case, headers)
        if client.startswith("node"):
            return self.with_node(client, server, case, headers)
        try:
            return (with_python if client == "python" else with_socket)(server, case, headers)
        except (OSError, http.client.HTTPException) as error:
            return {"error": repr(error)}
