"""HAProxy in front of a route, in each of its common set-ups."""

import csv
import socket
from pathlib import Path

from harness import (
    ADDRESSES,
    expect,
    get,
    listens,
    on,
    prepare,
    route,
    run,
    running,
    serve,
    swarm,
    until,
    wait_status,
)

BALANCER, NODE = ADDRESSES["h1"], ADDRESSES["h2"]
VISITOR, STRANGER = "127.0.0.7", "127.0.0.8"
ENDS_TLS = "bind 127.0.0.1:{port} ssl crt both.pem\n option forwardfor"
PASSES_TLS = "bind 127.0.0.1:{port}\n mode tcp"
SET_UPS = {
    "ends_tls": f"{ENDS_TLS}\n http-request set-header X-Forwarded-Proto https\n server node {NODE}:80",
    "without_sni": f"{ENDS_TLS}\n server node {NODE}:443 ssl verify none",
    "with_sni": f"{ENDS_TLS}\n server node {NODE}:443 ssl ca-file cert.pem sni str(shop.example) alpn h2",
    "proxy_v1": f"{PASSES_TLS}\n server node {NODE}:443 send-proxy",
    "proxy_v2": f"{PASSES_TLS}\n server node {NODE}:443 send-proxy-v2 check check-ssl verify none",
    "default_check": f"{ENDS_TLS}\n option httpchk\n server node {NODE}:443 ssl verify none check port 80",
    "health_path": f"{ENDS_TLS}\n option httpchk GET /.well-known/swarm/health\n server node {NODE}:443 ssl verify none check",
    # Like a cloud's TLS listener, this one cannot add X-Forwarded-Proto.
    "ends_tls_only": f"bind 127.0.0.1:{{port}} ssl crt both.pem\n mode tcp\n server node {NODE}:80 send-proxy-v2",
    "plain": f"bind 127.0.0.1:{{port}}\n http-request set-header X-Forwarded-Proto http\n server node {NODE}:80",
}
PORTS = {name: 8001 + index for index, name in enumerate(SET_UPS)}
CONFIG = """global
 stats socket unix@stats.sock
 maxconn 100
 max-spread-checks 200ms
defaults
 mode http
 timeout connect 20s
 timeout client 20s
 timeout server 20s
 timeout check 20s
 # "inter" also limits the connection and the TLS handshake of a check.
 default-server inter 10s fastinter 200ms downinter 200ms rise 1
""" + "".join(f"listen {name}\n {text.format(port=PORTS[name])}\n" for name, text in SET_UPS.items())
FORGED = ["-H", "X-Forwarded-For: 192.0.2.6"]


def through(set_up, visitor=VISITOR):
    return ["--connect-to", f"::127.0.0.1:{PORTS[set_up]}", "--interface", visitor]


def last_check(set_up):
    with socket.socket(socket.AF_UNIX) as stats:
        stats.connect("stats.sock")
        stats.sendall(b"show stat\n")
        rows = list(csv.DictReader(stats.makefile()))
    return next((row["status"], row["check_status"]) for row in rows if (row["# pxname"], row["svname"]) == (set_up, "node"))


def serves_the_visitor(set_up):
    seen = get("https://shop.example", *through(set_up), *FORGED).json()
    expect([seen[name] for name in ("x-forwarded-for", "x-real-ip", "x-forwarded-proto")], [VISITOR, VISITOR, "https"], set_up)
    expect(get("https://shop.example/staff", *through(set_up)).status, 200, set_up)
    expect(get("https://shop.example/staff", *through(set_up, STRANGER), "-H", f"X-Forwarded-For: {VISITOR}").status, 403, set_up)


def nothing_is_believed():
    wait_status(308, "https://shop.example", *through("ends_tls"))
    expect(get("https://shop.example", *through("with_sni")).json()["x-forwarded-for"], BALANCER)
    expect(get("https://shop.example", *through("proxy_v1")).status, 0)


prepare()
serve("web", [*route("port=8000"), *route(f"port=8000,path=/staff,allow={VISITOR}")], "echo_server.py")
wait_status(200, "https://shop.example")
Path("haproxy.cfg").write_text(CONFIG)
with running("haproxy", "-db", "-f", "haproxy.cfg"):
    until(lambda: listens(PORTS["plain"]), "HAProxy listens")
    nothing_is_believed()

    swarm("cluster", "update", "--trusted-proxy-add", f"{BALANCER}/32")
    for name, passed in [("default_check", "L7OK"), ("health_path", "L7OK"), ("proxy_v2", "L6OK")]:
        until(lambda name=name, passed=passed: last_check(name) == ("UP", passed), f"the check of {name} passes")
    for name in ["ends_tls", "without_sni", "with_sni", "proxy_v1", "proxy_v2", "default_check", "health_path"]:
        serves_the_visitor(name)
    expect(get("https://shop.example", *through("ends_tls_only")).status, 308)

    swarm("cluster", "update", "--proxies-terminate-tls")
    wait_status(200, "https://shop.example", *through("ends_tls_only"))
    serves_the_visitor("ends_tls_only")
    expect(get("http://shop.example/a", *through("plain")).headers.get("location"), "https://shop.example/a")

    # Other addresses gain nothing from these settings.
    claims = ["-H", "X-Forwarded-Proto: https", "-H", f"X-Forwarded-For: {VISITOR}"]
    curl = ["curl", "-sk", "-o", "/dev/null", "-w", "%{http_code}", "--connect-to", f"::{NODE}:", *claims]
    expect([run(*on("h2", *curl, url)) for url in ("http://shop.example", "https://shop.example/staff")], ["308", "403"])
