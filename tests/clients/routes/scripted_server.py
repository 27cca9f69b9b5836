"""The task of the differential test: a lenient HTTP/1.1 server on port 8000, and a gRPC server on port 9000.

For a request with `X-Case: ID` it writes what it has received to the file ID.seen, and sends the bytes of ID.reply.
"""

import hashlib
import json
import socket
import socketserver
from pathlib import Path

import grpc_cases


def read_fields(stream):
    fields = []
    while line := stream.readline().rstrip(b"\r\n"):
        name, _, value = line.decode("latin-1").partition(":")
        fields.append([name, value.strip(" \t")])
    return fields


def read_body(stream, headers):
    """Returns the body and the trailers."""
    if "transfer-encoding" not in headers:
        return stream.read(int(headers.get("content-length", 0))), []
    body = bytearray()
    while size := int(stream.readline().split(b";")[0], 16):
        body += stream.read(size)
        stream.readline()
    return body, read_fields(stream)


class Handler(socketserver.StreamRequestHandler):
    disable_nagle_algorithm = True

    def handle(self):
        try:
            while (line := self.rfile.readline()) and self.exchange(line.decode("latin-1")):
                pass
        except (ConnectionError, ValueError):
            pass  # The proxy has broken off a request.

    def exchange(self, line):
        """Serves one request. Returns whether the connection stays open."""
        method, target, version = line.rstrip("\r\n").split(" ")
        fields = read_fields(self.rfile)
        headers = {name.lower(): value for name, value in fields}
        if "x-case" not in headers:
            self.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
            return False
        reply = json.loads(Path(f"{headers['x-case']}.reply").read_text())
        body, trailers = b"", []
        if not reply["early"]:
            if "expect" in headers and version == "HTTP/1.1":
                self.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            body, trailers = read_body(self.rfile, headers)
        seen = {"method": method, "target": target, "headers": fields, "body": hashlib.sha256(body).hexdigest(), "trailers": trailers}
        Path(f"{headers['x-case']}.seen").write_text(json.dumps(seen))
        if reply["upgrade"] and "upgrade" in headers:
            self.wfile.write(f"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: {headers['upgrade']}\r\n\r\n".encode())
            self.wfile.write(self.rfile.readline().upper())
            return False
        self.wfile.write(reply["new" if version == "HTTP/1.1" else "old"].encode("latin-1"))
        if reply["early"]:
            # Like nginx, it lets the client finish.
            self.connection.shutdown(socket.SHUT_WR)
            while self.rfile.read(1 << 16):
                pass
        return version == "HTTP/1.1" and not reply["closes"] and headers.get("connection", "").lower() != "close"


grpc_server = grpc_cases.start_server(9000)
socketserver.ThreadingTCPServer(("", 8000), Handler).serve_forever()
