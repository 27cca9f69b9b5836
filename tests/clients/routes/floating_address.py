"""Runs keepalived on h2 and h3, with the configuration in docs/floating-address.md."""

import contextlib
import re
from pathlib import Path

from harness import (
    ADDRESSES,
    ROOT,
    WORK,
    expect,
    get,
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

FLOATING = "172.30.99.100"
NODES = ["h2", "h3"]


def holders():
    return [node for node in NODES if f" {FLOATING}/" in run(*on(node, "ip", "-4", "address"))]


def serves_from(candidates):
    """Waits until exactly one node has the address, is among the candidates and serves the site. Returns that node."""
    def holder():
        found = holders()
        is_served = len(found) == 1 and found[0] in candidates and get("https://shop.example", "--connect-to", f"::{FLOATING}:", "--max-time", "2").status == 200
        return is_served and found[0]

    return until(holder, f"one of {candidates} serves {FLOATING}")


prepare()
recipe = re.search(r"```\n(global_defs.*?)```", (ROOT / "docs/floating-address.md").read_text(), re.DOTALL)[1]
Path("keepalived.conf").write_text(recipe.replace("192.0.2.100", FLOATING))
serve("web", ["--mode", "global", *route("port=8000")], "echo_server.py")
for node in NODES:
    wait_status(200, f"http://{ADDRESSES[node]}/.well-known/swarm/health")

with contextlib.ExitStack() as stack:
    for node in NODES:
        stack.enter_context(running(*on(node, "keepalived", "--dont-fork", "--log-console", "--no-syslog", "--vrrp", "--use-file", WORK / "keepalived.conf")))
    first = serves_from(NODES)
    second = next(node for node in NODES if node != first)

    # The node is up, but its proxy is not reachable.
    run(*on(first, "nft", "add table ip test; add chain ip test in { type filter hook input priority 0; }; add rule ip test in tcp dport { 80, 443 } reject"))
    serves_from([second])
    run(*on(first, "nft", "delete table ip test"))
    for node in NODES:
        expect(swarm("node", "inspect", "--format", "{{.Status.Addr}}", node).strip(), ADDRESSES[node], f"the address of {node}")

    run(*on(second, "ip", "link", "set", "eth0", "down"))
    serves_from([first])
