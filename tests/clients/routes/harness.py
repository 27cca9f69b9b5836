"""What the tests of routes share. They run on h1, a manager without tasks, and send their requests to h2."""

import contextlib
import json
import os
import socket
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from browser import Browser, swarm

until = Browser.until
HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
LAB = json.loads(os.environ["LAB"])
ADDRESSES = LAB["addresses"]
# The scripts' working directory, which the tasks have at the same path.
WORK = Path(LAB["directory"])
NAMES = ["shop.example", "www.shop.example", "auth.example", "grpc.example"]
CERTIFICATE = str(WORK / "cert.pem")


def run(*words, **options):
    done = subprocess.run(words, check=False, capture_output=True, text=True, **options)
    assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
    return done.stdout


def on(host, *words):
    """Returns the command that runs `words` on another host."""
    return ["nsenter", "--target", str(LAB["holders"][host]), "--net", "--mount", "--uts", *words]


def prepare():
    """Creates the secret `pem` for NAMES, and makes this host resolve them to h2."""
    WORK.mkdir()
    os.chdir(WORK)
    swarm("node", "update", "--availability", "pause", "h1")
    run("openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes", "-subj", "/CN=shop",
        "-keyout", "key.pem", "-out", "cert.pem", "-addext", "subjectAltName=" + ",".join(f"DNS:{name}" for name in NAMES))
    Path("both.pem").write_text(Path("cert.pem").read_text() + Path("key.pem").read_text())
    swarm("secret", "create", "pem", "both.pem")
    Path("hosts").write_text(f"127.0.0.1 localhost\n{ADDRESSES['h2']} {' '.join(NAMES)}\n")
    run("mount", "--bind", "hosts", "/etc/hosts")


def route(options, host="shop.example"):
    return ["--route", f"host={host},tls-secret=pem,{options}"]


def serve(name, flags, script):
    """Creates a service that runs a script of this directory with the machine's Python or Node.js."""
    program = sys.executable if script.endswith(".py") else run("node", "-p", "process.execPath").strip()
    shared = {"/usr", "/lib", "/lib64", "/var/cache/swarm-lab", str(HERE), str(Path(program).parent)}
    mounts = [f"--mount=type=bind,src={path},dst={path},readonly" for path in sorted(shared) if Path(path).exists()]
    swarm("service", "create", "--detach", "--name", name, "--init", "--env", "NODE_PATH", "--env", "PYTHONDONTWRITEBYTECODE",
          f"--mount=type=bind,src={WORK},dst={WORK},consistency=shared-overlap", "--workdir", str(WORK), *mounts, *flags, LAB["image"], program, str(HERE / script))


@contextlib.contextmanager
def running(*words):
    """Runs a server during the block."""
    with subprocess.Popen(words) as process:
        try:
            yield process
        finally:
            process.terminate()


def listens(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@dataclass
class Answer:
    """A response. Its status is 0 unless curl has received all of it."""

    status: int
    headers: dict
    text: str

    def json(self):
        assert self.status == 200, self
        return json.loads(self.text)


def get(url, *flags):
    """Sends one request with curl."""
    done = subprocess.run(["curl", "--silent", "--max-time", "20", "--globoff", "--path-as-is", "--cacert", CERTIFICATE,
                           "--write-out", "%{stderr}%{http_code} %{header_json}", *flags, url], check=False, capture_output=True, text=True)
    status, headers = done.stderr.split(" ", 1)
    return Answer(int(status) if done.returncode == 0 else 0, {name: values[0] for name, values in json.loads(headers).items()}, done.stdout)


def wait_status(status, url, *flags):
    until(lambda: get(url, *flags).status == status, f"{url} {flags} gives {status}")


def expect(found, expected, what=""):
    assert found == expected, f"{what}: expected {expected!r}, found {found!r}"
