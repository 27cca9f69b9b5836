"""Socket.IO with three replicas, which needs every request of a session to reach the same task."""

import json

from harness import (
    ADDRESSES,
    HERE,
    expect,
    get,
    prepare,
    route,
    run,
    serve,
    swarm,
    until,
)

HANDSHAKE = "/socket.io/?EIO=4&transport=polling"


def sessions(host):
    return json.loads(run("node", HERE / "socket_io_client.js", f"https://{host}"))


def cookie_of(answer, before=""):
    return answer.headers.get("set-cookie", before).split(";")[0]


def continues(cookie, *flags):
    """Begins a session on h2, and returns whether its next request succeeds with `flags`."""
    first = get(f"https://shop.example{HANDSHAKE}", "-H", f"Cookie: {cookie}")
    if first.status != 200:
        return False
    url = f"https://shop.example{HANDSHAKE}&sid={json.loads(first.text[1:])['sid']}"
    return get(url, "--data", "40", "-H", f"Cookie: {cookie_of(first, cookie)}", *flags).status == 200


def all_tasks_serve():
    answers = [get(f"https://shop.example{HANDSHAKE}") for _ in range(3)]
    return len({it.headers.get("set-cookie") for it in answers if it.status == 200}) == 3


prepare()
serve("chat", ["--replicas", "3", *route("port=8000,affinity"), *route("port=8000", "www.shop.example")], "socket_io_server.js")
until(all_tasks_serve, "three tasks serve")

outcomes = sessions("shop.example")
expect([it.get("transport") for it in outcomes], ["polling"] * 6 + ["websocket"] * 6, outcomes)
expect(len({task for it in outcomes for task in it["tasks"]}), 3, "the number of tasks with sessions")
assert any("error" in it for it in sessions("www.shop.example")), "the sessions do not depend on affinity"

# The cookie is valid on every node.
other_node = ["--connect-to", f"::{ADDRESSES['h1']}:"]
until(lambda: all(continues("", *other_node) for _ in range(6)), "sessions continue on another node")

# A client whose task is gone gets another.
cookies = [cookie_of(get(f"https://shop.example{HANDSHAKE}")) for _ in range(3)]
swarm("service", "scale", "chat=1")
for cookie in cookies:
    until(lambda cookie=cookie: continues(cookie), f"{cookie} leads to the last task")
