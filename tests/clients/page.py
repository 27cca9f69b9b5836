"""Changes a cluster from the dashboard, on a manager of the lab: page.py SERVICE IMAGE. The service must have three replicas."""

import base64
import http.client
import json
import os
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from browser import Browser, login_link, swarm


def asks(page, button, state, *effects, value=None):
    """An action names its effects and sends nothing until it is confirmed; then `state` changes."""
    page.eval("""window.realFetch ??= fetch; window.posts = 0;
        window.fetch = (url, options) => { if (options?.method === 'POST') posts++; return realFetch(url, options); }; null""")
    before = state()
    for answer in ["cancel", "escape", "confirm"]:
        page.click(".heading button", button)
        page.wait("document.querySelector('dialog[open]')")
        if value:
            page.fill("dialog input", value)
        else:
            assert page.eval("document.activeElement.textContent") == "Cancel"
        for effect in effects:
            page.shows("dialog", effect)
        assert page.eval("posts") == 0 and state() == before, f"{button} was done without confirmation"
        if answer == "escape":
            page.press("Escape")
        else:
            page.eval(f"document.querySelector('dialog button:{'first' if answer == 'cancel' else 'last'}-child').click()")
        page.wait("!document.querySelector('dialog')")
    page.until(lambda: state() != before, f"the effect of {button}")


def field(service, path):
    return lambda: swarm("service", "inspect", "--format", "{{json .Spec." + path + "}}", service).strip()


def service_actions(page, image):
    """Every action that stops a service's task or ends autoscaling."""
    swarm("service", "create", "--quiet", "--name", "db", "--replicas", "1..4", "--constraint", "node.hostname==h3", image)
    page.visit("/services/db")
    page.shows(".facts", "autoscaling 1..4")
    asks(page, "Scale", field("db", "Mode.Replicated.Replicas"), "ends autoscaling (1..4 replicas)", value="2")
    page.wait("!document.body.textContent.includes('autoscaling 1..4')")

    forced = field("db", "TaskTemplate.ForceUpdate")
    asks(page, "Restart tasks", forced, "stops and replaces its tasks")
    page.visit("/services/db/versions")
    page.shows(".differences", "Forced updates")
    asks(page, "Roll back", forced, "Roll back db to version", image, "Forced updates")
    other = image.replace("nginx", "busybox")
    asks(page, "Update image", field("db", "TaskTemplate.ContainerSpec.Image"), "stops and replaces its tasks", value=other)
    asks(page, "Remove", lambda: swarm("service", "ls", "--format", "{{.Name}}"), "Remove db?", "Named volumes are kept")


def private_registry(upstream, login):
    """Serves the lab's registry on loopback to clients that send `login`, and returns the address."""
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            status, headers, body = 401, [("WWW-Authenticate", 'Basic realm="lab"')], b""
            if self.headers["Authorization"] == f"Basic {login}":
                connection = http.client.HTTPConnection(upstream)
                connection.request(self.command, self.path, headers={"Accept": ", ".join(self.headers.get_all("Accept", []))})
                response = connection.getresponse()
                status, headers, body = response.status, response.getheaders(), response.read()
            self.send_response(status)
            for name, value in headers:
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(body)

        do_HEAD = do_GET

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"127.0.0.1:{server.server_port}"


def private_image(page, image):
    """A new image of a private registry is pinned to its digest with the service's credentials."""
    login = base64.b64encode(b"ann:password").decode()
    registry = private_registry(image.split("/")[0], login)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "config.json").write_text(json.dumps({"auths": {registry: {"auth": login}}}))
        os.environ["DOCKER_CONFIG"] = directory
        swarm("service", "create", "--quiet", "--name", "private", "--replicas", "0", "--with-registry-auth", f"{registry}/nginx")
    page.visit("/services/private")
    current = field("private", "TaskTemplate.ContainerSpec.Image")
    asks(page, "Update image", current, value=f"{registry}/busybox")
    assert "busybox:latest@sha256:" in current(), current()


def drain(page, image):
    """As with `swarm node drain`, a replica that fits nowhere else keeps running."""
    def states():
        return swarm("service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}} {{.CurrentState}}", "pinned")

    swarm("service", "create", "--quiet", "--name", "pinned", "--constraint", "node.hostname==h3", image)
    page.visit("/nodes/h3")
    page.shows(".marked:has(.dot.ok)", "pinned.1")
    asks(page, "Drain", lambda: swarm("node", "inspect", "--format", "{{.Spec.Availability}}", "h3"), "Drain h3?", "pinned.1")
    page.until(lambda: len(states().splitlines()) == 2, "a replacement waits")
    assert "h3 Running" in states(), states()


def main():
    service, image = sys.argv[1:]
    link = login_link()
    tiles = f"[...document.querySelectorAll('.tile.ok')].filter(tile => tile.textContent.startsWith('{service}.')).length"
    with Browser() as page:
        page.open(link)
        page.shows_no_error()
        page.wait(f"{tiles} === 3")
        # A change by the CLI appears without a reload.
        swarm("service", "scale", f"{service}=5")
        page.wait(f"{tiles} === 5")
        page.click(".marked", service)
        asks(page, "Scale", field(service, "Mode.Replicated.Replicas"), "from 5 to 4", "stops 1 task", value="4")

        page.click("td a", "Terminal")
        page.wait("document.querySelector('.xterm-rows')?.textContent.match(/[#$]/)")
        page.type("echo $((40 + 2))0\r")
        page.shows(".xterm-rows", "420")

        service_actions(page, image)
        private_image(page, image)
        drain(page, image)

        page.open(link)
        page.shows("body", "has been used")
    swarm("dashboard", "--off")


if __name__ == "__main__":
    main()
