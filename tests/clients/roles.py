"""Checks the roles of dashboard logins, on a manager of the lab: roles.py SERVICE IMAGE URL.

The service must have a running task, and the manager must accept client certificates at the URL.
"""

import http.client
import json
import ssl
import subprocess
import sys
import tempfile
from urllib.parse import urlsplit

from browser import Browser, login_link, swarm


class Session:
    """A login that sends requests without the page, so that only the server can refuse them."""

    def __init__(self, role, name, *flags):
        link = urlsplit(login_link("--role", role, "--name", name, *flags))
        self.address, self.secret = link.netloc, ""
        self.secret = self.send("GET", f"{link.path}?{link.query}").getheader("location").removeprefix("/#")

    def send(self, method, path):
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(self.address, context=context, timeout=30)
        connection.request(method, path, headers={"x-swarm": self.secret})
        return connection.getresponse()

    def expect(self, status, method, *paths):
        for path in paths:
            response = self.send(method, f"/api/{path}")
            assert response.status == status, f"{method} {path}: status {response.status}, expected {status}"


def routes(service, image):
    ann, bob, eve = Session("read", "ann"), Session("deploy", "bob"), Session("admin", "eve")
    identifier = swarm("service", "inspect", "--format", "{{.ID}}", service).strip()
    task = swarm("service", "ps", "--quiet", "--no-trunc", "--filter", "desired-state=running", service).split()[0]
    reads = ["session", "live", "events", "calls", "traffic", "routes", f"tasks/{task}/log", f"services/{identifier}/logs",
             *(f"{kind}/services/{identifier}" for kind in ["why", "details", "usage"])]
    deploys = [f"services/{service}/{action}" for action in ["scale?replicas=4", "restart", "rollback", f"update?image={image}", "remove"]]
    admins = [f"tasks/{task}/terminal/t", "terminals/t/keys", "terminals/t/size", "nodes/h1/availability?to=pause"]

    # A terminal belongs to the session that opened it.
    terminal = eve.send("POST", f"/api/{admins[0]}")
    assert terminal.status == 200, terminal.read()
    eve.expect(204, "POST", "terminals/t/keys")
    Session("admin", "max").expect(404, "POST", "terminals/t/keys")

    ann.expect(200, "GET", *reads)
    ann.expect(403, "POST", *deploys, *admins, "stacks/shop/undo")
    bob.expect(403, "POST", *admins)
    bob.expect(204, "POST", deploys[0])
    eve.expect(204, "POST", admins[-1])

    def authors():
        return {(event["author"], event["name"]) for event in json.load(ann.send("GET", "/api/events?audit=1"))}

    Browser.until(lambda: {("bob", service), ("eve", "h1")} <= authors(), "the audit log has the logins' names")
    assert "bob" in swarm("audit") and "ann" not in {author for author, _ in authors()}

    # A session's streams end with it.
    streams = [terminal, eve.send("GET", "/api/live"), eve.send("GET", f"/api/services/{identifier}/logs?follow=1")]
    eve.expect(204, "POST", "logout")
    for stream in streams:
        Browser.until(lambda stream=stream: not stream.read1(), "the stream ends")

    bob.expect(204, "POST", "logout")
    bob.expect(401, "GET", *reads)
    bob.expect(401, "POST", *deploys, *admins)


def remote_users(url, directory):
    """Only an admin creates logins, and they end when that admin's certificate is revoked."""
    def run(flags, *words):
        return subprocess.run(["swarm", *flags, *words], check=False, capture_output=True, text=True)

    def user(name, *rights):
        swarm("cert", "create", "--out", f"{directory}/{name}", *rights, name)
        flags = ["-H", url, "--cert-path", f"{directory}/{name}"]
        Browser.until(lambda: run(flags, "service", "ls").returncode == 0, "the certificate is accepted")
        return flags

    for flags in [user("dan", "--role", "deploy"), user("tim", "--role", "read", "--limit", "team=shop")]:
        refused = run(flags, "dashboard", "--role", "read")
        assert "permission denied" in refused.stderr and not refused.stdout, refused

    local, remote = Session("admin", "ada"), Session("admin", "guest", *user("ada"))
    live = remote.send("GET", "/api/live")
    assert live.status == 200
    swarm("cert", "revoke", "ada")
    Browser.until(lambda: not live.read1(), "the stream ends")
    # A new certificate of the same name does not bring the session back.
    swarm("cert", "create", "--out", f"{directory}/again", "ada")
    remote.expect(401, "GET", "session")
    local.expect(200, "GET", "session")


def main():
    service, image, url = sys.argv[1:]
    routes(service, image)
    with tempfile.TemporaryDirectory() as directory:
        remote_users(url, directory)
    with Browser() as page:
        page.open(login_link("--role", "read", "--name", "ann"))
        page.shows(".login", "read-only")
        page.visit(f"/services/{service}")
        page.shows("td a", "Logs")
        assert page.eval("document.querySelectorAll('.heading button, a[href$=terminal]').length") == 0
        page.click("button", "Log out")
        page.shows("#progress", "not logged in")


if __name__ == "__main__":
    main()
