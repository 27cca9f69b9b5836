"""Drives headless Chromium over the DevTools protocol, for the dashboard's tests."""

import base64
import itertools
import json
import shutil
import subprocess
import tempfile
import time
import urllib.request
from pathlib import Path

from websocket import create_connection

PATIENCE = 40
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowDown": 40, "/": 191}


class Browser:
    """Chromium with one page. As a context manager, it exits and deletes its profile after the block."""

    def __init__(self):
        self.dir = tempfile.mkdtemp()
        # The dashboard's certificate is self-signed, and Chromium has no sandbox for root.
        flags = ["--headless=new", "--no-sandbox", "--disable-gpu", "--ignore-certificate-errors", "--disable-dev-shm-usage",
                 "--remote-debugging-port=0", "--remote-allow-origins=*", f"--user-data-dir={self.dir}", "about:blank"]
        self.process = subprocess.Popen(["chromium", *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        port = Path(self.dir, "DevToolsActivePort")
        self.until(lambda: port.exists() and port.read_text().count("\n") > 0, "the browser runs")
        pages = f"http://127.0.0.1:{port.read_text().splitlines()[0]}/json/list"
        with urllib.request.urlopen(pages) as answer:
            page = next(page for page in json.load(answer) if page["type"] == "page")
        self.socket = create_connection(page["webSocketDebuggerUrl"], timeout=PATIENCE)
        self.numbers = itertools.count(1)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.socket.close()
        self.process.terminate()
        self.process.wait()
        shutil.rmtree(self.dir, ignore_errors=True)

    @staticmethod
    def until(fact, what):
        """Polls `fact` until its result is truthy, and returns that."""
        end = time.monotonic() + PATIENCE
        while not (found := fact()):
            if time.monotonic() > end:
                raise TimeoutError(f"not within {PATIENCE} s: {what}")
            time.sleep(0.02)
        return found

    def do(self, method, **params):
        """Runs a command of the DevTools protocol."""
        number = next(self.numbers)
        self.socket.send(json.dumps({"id": number, "method": method, "params": params}))
        while True:
            answer = json.loads(self.socket.recv())
            if answer.get("id") == number:
                if "error" in answer:
                    raise RuntimeError(answer["error"])
                return answer["result"]

    def eval(self, script):
        """Evaluates an expression in the page."""
        found = self.do("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in found:
            raise RuntimeError(found["exceptionDetails"])
        return found["result"].get("value")

    def wait(self, script):
        """Waits until the expression is truthy, also across a navigation."""

        def holds():
            try:
                return self.eval(f"!!({script})")
            except RuntimeError as error:
                if "navigated" in str(error) or "context was destroyed" in str(error):
                    return False
                raise

        return self.until(holds, script)

    def open(self, url):
        self.do("Page.enable")
        self.do("Page.navigate", url=url)
        self.wait("document.readyState === 'complete' && location.href !== 'about:blank'")

    def visit(self, path):
        """Loads a path of the current site, like a link from elsewhere."""
        before = self.eval("performance.timeOrigin")
        self.do("Page.navigate", url=self.eval("location.origin") + path)
        self.wait(f"performance.timeOrigin !== {before} && document.querySelector('#title')")

    def shows(self, selector, text):
        """Waits until an element that matches `selector` contains `text`."""
        self.wait(f"[...document.querySelectorAll({json.dumps(selector)})].some(it => it.textContent.includes({json.dumps(text)}))")

    def shows_no_error(self):
        """Waits until the cluster has no error. A warning is allowed, because the machine's disk may be nearly full."""
        self.wait("document.querySelector('.headline :is(.ok, .warning)')")

    def click(self, selector, text):
        """Clicks the enabled element that matches `selector` and has exactly this text, once it exists."""
        found = f"[...document.querySelectorAll({json.dumps(selector)})].find(it => it.textContent.trim() === {json.dumps(text)} && !it.disabled)"
        self.wait(f"(it => it && (it.click(), true))({found})")

    def fill(self, selector, value):
        """Replaces the text of a field."""
        self.wait(f"document.querySelector({json.dumps(selector)})")
        self.eval(f"(it => {{ it.focus(); it.select(); }})(document.querySelector({json.dumps(selector)}))")
        self.do("Input.insertText", text=value)

    def type(self, text):
        for letter in text:
            self.do("Input.dispatchKeyEvent", type="char", text=letter)

    def press(self, key):
        text = "\r" if key == "Enter" else ""
        self.do("Input.dispatchKeyEvent", type="keyDown", key=key, text=text, windowsVirtualKeyCode=KEY_CODES[key])
        self.do("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=KEY_CODES[key])

    def screen(self, width, height, dark=False):
        """Emulates a screen, and waits until the page is drawn on it."""
        self.do("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600)
        self.do("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}])
        self.eval("new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))")

    def screenshot(self, path):
        Path(path).write_bytes(base64.b64decode(self.do("Page.captureScreenshot", format="png")["data"]))


def swarm(*words, stdin=None):
    """Runs the CLI and returns its output."""
    done = subprocess.run(["swarm", *words], input=stdin, check=False, capture_output=True, text=True)
    assert done.returncode == 0, f"swarm {words}: {done.stderr}"
    return done.stdout


def login_link(*flags):
    return swarm("dashboard", *flags).splitlines()[0]
