"""A browser without a window, led over its debugging port: what tests of the cluster's page need of it."""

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

PATIENCE = 20


class Browser:
    """Chromium with one page. Use it in a `with`: it ends with the block, and leaves nothing."""

    def __init__(self):
        self.dir = tempfile.mkdtemp()
        # The certificate of a node is nobody's; root has no sandbox.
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
        """Returns what `fact` does, as soon as that is something."""
        end = time.monotonic() + PATIENCE
        while not (found := fact()):
            if time.monotonic() > end:
                raise TimeoutError(f"not within {PATIENCE} s: {what}")
            time.sleep(0.02)
        return found

    def do(self, method, **params):
        """A command of the debugging protocol."""
        number = next(self.numbers)
        self.socket.send(json.dumps({"id": number, "method": method, "params": params}))
        while True:
            answer = json.loads(self.socket.recv())
            if answer.get("id") == number:
                if "error" in answer:
                    raise RuntimeError(answer["error"])
                return answer["result"]

    def eval(self, script):
        """The value of an expression in the page."""
        found = self.do("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        if "exceptionDetails" in found:
            raise RuntimeError(found["exceptionDetails"])
        return found["result"].get("value")

    def wait(self, script):
        """Until the expression is true."""
        return self.until(lambda: self.eval(f"!!({script})"), script)

    def open(self, url):
        self.do("Page.enable")
        self.do("Page.navigate", url=url)
        self.wait("document.readyState === 'complete' && location.href !== 'about:blank'")

    def first_paint(self):
        """Loads the page again without the cache. Returns the milliseconds until something of it is seen."""
        before = self.eval("performance.timeOrigin")
        self.do("Page.reload", ignoreCache=True)
        painted = "performance.getEntriesByName('first-contentful-paint')[0]?.startTime"
        return self.until(lambda: self.eval(f"performance.timeOrigin !== {before} && {painted}"), "the page is painted")

    def type(self, text):
        for letter in text:
            self.do("Input.dispatchKeyEvent", type="char", text=letter)

    def look(self, path, width, height, dark):
        """A picture of the page on such a screen."""
        self.do("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=width < 600)
        scheme = {"name": "prefers-color-scheme", "value": "dark" if dark else "light"}
        self.do("Emulation.setEmulatedMedia", features=[scheme])
        time.sleep(0.3)  # For what is drawn when the page is idle.
        picture = self.do("Page.captureScreenshot", format="png")["data"]
        Path(path).write_bytes(base64.b64decode(picture))
