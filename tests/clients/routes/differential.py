"""Sends the same exchanges to a task through its published port, through nginx and through a route.

Whatever the route changes must be in the manual. SWARM_ROUTE_SEED and SWARM_ROUTE_CASES choose the generated cases.
"""

import itertools
import json
import os
import sys
from collections import namedtuple
from pathlib import Path

import grpc
import grpc_cases
from differences import RULES, Difference, documented
from harness import (
    ADDRESSES,
    CERTIFICATE,
    WORK,
    expect,
    get,
    listens,
    prepare,
    route,
    running,
    serve,
    until,
    wait_status,
)
from http_cases import every_case
from http_clients import Clients

SEED = int(os.environ.get("SWARM_ROUTE_SEED", "1"))
COUNT = int(os.environ.get("SWARM_ROUTE_CASES", "150"))
Server = namedtuple("Server", "address port tls")
NODE = ADDRESSES["h2"]
PUBLISHED, NGINX, ROUTE = Server(NODE, 8000, False), Server("127.0.0.1", 8443, True), Server(NODE, 443, True)
# As transparent as its settings allow.
NGINX_CONFIG = f"""
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log off; client_body_temp_path body.d; client_max_body_size 0; large_client_header_buffers 4 64k;
    underscores_in_headers on; ignore_invalid_headers off;
    map $http_upgrade $connection_kind {{ default upgrade; '' close; }}
    ssl_certificate cert.pem; ssl_certificate_key key.pem;
    server {{
        listen 127.0.0.1:8443 ssl http2;
        proxy_http_version 1.1; proxy_buffering off; proxy_request_buffering off; proxy_redirect off;
        proxy_buffer_size 64k; proxy_buffers 4 64k; proxy_pass_header Server; proxy_pass_header Date;
        proxy_set_header Host $host; proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $connection_kind;
        location / {{ proxy_pass http://{NODE}:8000; }}
        location /small {{ client_max_body_size 1m; proxy_pass http://{NODE}:8000; }}
        location /test.Test/ {{ grpc_pass {NODE}:9000; }}
    }}
}}
"""


def shown(values):
    return "published {!a:.200}, nginx {!a:.200}, route {!a:.200}".format(*values)


def header_parts(side, fields):
    parts = {}
    for name, value in fields:
        parts.setdefault(f"{side} header {name.lower()}", []).append(value)
    return parts


def observe(clients, client, server, case):
    """Returns what the task and the client have seen, by part."""
    seen = Path("case.seen")
    seen.unlink(missing_ok=True)
    response = clients.send(client, server, case, [("X-Case", "case"), *case.headers])
    if "error" in response:
        return {"status": response["error"]}
    parts = {"status": response["status"], "reason": response.get("reason"), "informational": response.get("informational", []),
             "response body": response["body"], "response trailers": [[name.lower(), value] for name, value in response.get("trailers", [])]}
    request = json.loads(seen.read_text() or "{}") if seen.exists() else {}
    parts |= {f"request {part}": request.get(part) for part in ("method", "target", "body")}
    parts["request trailers"] = [[name.lower(), value] for name, value in request.get("trailers", [])]
    for side, fields, given in [("request", request.get("headers", []), case.headers), ("response", response["headers"], case.reply.headers)]:
        parts |= header_parts(side, fields)
        # Of the headers that a proxy has no reason to touch.
        own = {name.lower() for name, value in given if name[0] in "xXsSeE" and value not in ("forged", "100-continue") and name != "X-Hop"}
        parts[f"{side} spelling"] = sorted({name for name, _ in fields if name.lower() in own})
    return parts


def compare_http(rows):
    """Yields a line for every difference that the table does not explain, and for every row that explains none."""
    unused = set(rows)
    with Clients() as clients:
        for case in every_case(SEED, COUNT):
            Path("case.reply").write_text(json.dumps(case.reply.script(case.method)))
            for client in case.clients:
                published, nginx, routed = (observe(clients, client, server, case) for server in (PUBLISHED, NGINX, ROUTE))
                if not isinstance(published["status"], int) and not case.name.startswith("ambiguous"):
                    yield f"{case.name}, {client}: fails on the published port: {published['status']}"
                    continue
                if case.name.startswith("ambiguous") and routed["status"] == 200:
                    yield f"{case.name}, {client}: is not refused; nginx: {nginx['status']}"
                    continue
                for part in sorted(published | routed) if published["status"] == routed["status"] else ["status"]:
                    values = [it.get(part) for it in (published, nginx, routed)]
                    if values[0] == values[2]:
                        continue
                    row = next((name for name, rule in RULES.items() if rule(Difference(case, client, part, values[0], values[2]))), None)
                    unused.discard(row)
                    if row is None or (rows[row] and values[0] == values[1]):
                        yield f"{case.name}, {client}: {part}: {shown(values)}" + (f"; the row {row!r} is wrong about nginx" if row else "")
    yield from (f"no case shows the row {row!r}" for row in sorted(unused))


def compare_grpc():
    options = [("grpc.use_local_subchannel_pool", 1), ("grpc.default_authority", "grpc.example"), ("grpc.ssl_target_name_override", "grpc.example")]
    credentials = grpc.ssl_channel_credentials(Path(CERTIFICATE).read_bytes())
    published = grpc_cases.observe(lambda: grpc.insecure_channel(f"{NODE}:9000", options), SEED)
    expect([published[name]["code"] for name in ("the stream limit", "a paused reader")], ["OK", "OK"], "gRPC on the published port")
    nginx, routed = (grpc_cases.observe(lambda it=it: grpc.secure_channel(f"{it.address}:{it.port}", credentials, options), SEED) for it in (NGINX, ROUTE))
    for name, expected in published.items():
        if part := next((part for part in expected if routed[name].get(part) != expected[part]), None):
            yield f"gRPC, {name}: {part}: {shown(it[name].get(part) for it in (published, nginx, routed))}"


def compare_own_errors():
    """The proxy's own responses reach every client, whatever the method and the body."""
    Path("upload").write_bytes(bytes(8 << 20))
    for version in ("--http1.0", "--http1.1", "--http2"):
        for flags in (["--head"], ["--data-binary", "@upload", "-H", "Expect:"]):
            # Only /test.Test of this host has a route.
            if (status := get("https://grpc.example/", version, *flags).status) != 404:
                yield f"no route, curl {version} {flags}: status {status}"


def main():
    rows = documented()
    expect(sorted(rows), sorted(RULES), "the rows of the manual")
    prepare()
    routes = [*route("port=8000"), *route("port=8000,path=/small,max-body=1m"), *route("port=9000,path=/test.Test", "grpc.example")]
    serve("web", [*routes, "--publish", "8000:8000", "--publish", "9000:9000"], "scripted_server.py")
    Path("nginx.conf").write_text(NGINX_CONFIG)
    with running("nginx", "-p", WORK, "-e", "nginx.log", "-c", "nginx.conf"):
        until(lambda: listens(NGINX.port), "nginx listens")
        wait_status(200, "https://shop.example")
        wait_status(200, "http://shop.example:8000")
        count = 0
        for problem in itertools.chain(compare_http(rows), compare_own_errors(), compare_grpc()):
            print(problem.replace("\n", " "), flush=True)
            count += 1
    if count:
        sys.exit(f"seed {SEED}: {count} differences are not in docs/reference/routes.md")


main()
