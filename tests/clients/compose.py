"""docker-compose with a project of two services.

usage: compose.py IMAGE [COMPOSE]
"""

import os
import subprocess
import sys
import tempfile

from terminal import PATIENCE, Terminal, wait_until

IMAGE, COMPOSE = (sys.argv[1:] + ["docker-compose"])[:2]
PROJECT = f"""
version: "3.7"
services:
  web:
    image: {IMAGE}
    command: sh -c "echo serving; exec httpd -f -p 80 -h /srv"
    volumes: ["pages:/srv"]
    ports: ["8080:80"]
  client:
    image: {IMAGE}
    command: sleep 1000000
    depends_on: [web]
    stop_grace_period: 1s
volumes:
  pages:
"""
OVERLAY = """
networks:
  default:
    external: true
    name: shared
"""


def run(*argv):
    done = subprocess.run(argv, capture_output=True, text=True, timeout=2 * PATIENCE)
    assert done.returncode == 0, f"{argv} ended with {done.returncode}: {done.stdout}{done.stderr}"
    return done.stdout


def compose(*args):
    return run(COMPOSE, "--ansi", "never", *args)


def life():
    compose("up", "-d")
    shown = compose("ps")
    # The whole cluster as one engine says at which node it is.
    assert shown.count(" Up ") == 2 and ":8080->80/tcp" in shown, shown
    wait_until("the log has what the service says", lambda: "serving" in compose("logs", "web"))
    compose("exec", "-T", "web", "sh", "-c", "echo page >/srv/index.html")
    # By name on their network, and from outside at the published port.
    assert compose("exec", "-T", "client", "wget", "-qO-", "http://web/") == "page\n"
    assert run("curl", "-sf", "http://127.0.0.1:8080/") == "page\n"
    shell = Terminal([COMPOSE, "exec", "client", "sh"], rows=33, columns=101)
    shell.expect_size(33, 101)
    shell.type("exit 0\n")
    assert shell.end() == 0
    # Nothing has changed, so nothing is made anew.
    before = compose("ps", "-q")
    compose("up", "-d")
    assert compose("ps", "-q") == before
    compose("stop", "-t", "1")
    assert " Up " not in compose("ps")
    compose("down", "-v")
    assert compose("ps", "-q") == ""


with tempfile.TemporaryDirectory() as folder:
    os.chdir(folder)
    for network in ("", OVERLAY):
        with open("docker-compose.yml", "w") as file:
            file.write(PROJECT + network)
        if network:
            run("docker", "network", "create", "--driver", "overlay", "--attachable", "shared")
        life()
    run("docker", "network", "rm", "shared")
    assert run("docker", "volume", "ls", "-q") == ""
