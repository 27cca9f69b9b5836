"""A task that shows each request as JSON. Its paths /verify and /login are an authentication service."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import quote


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def reply(self, status, headers, text=""):
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(text), "Cache-Control": "no-store"}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def do_GET(self):
        # `self.path` has lost repeated slashes.
        target = self.requestline.split()[1]
        if target == "/verify" and "session=ada" in self.headers.get("Cookie", ""):
            self.reply(200, {"Remote-User": "ada"})
        elif target == "/verify":
            self.reply(302, {"Location": f"https://shop.example/login?{quote(self.headers['X-Forwarded-Uri'])}"})
        elif target.startswith("/login?"):
            self.reply(200, {"Content-Type": "text/html"}, f"<button onclick=\"document.cookie = 'session=ada'; location = '{target[7:]}'\">Log in</button>")
        else:
            headers = {name.lower(): ", ".join(self.headers.get_all(name)) for name in self.headers}
            self.reply(200, {"Content-Type": "text/plain"}, json.dumps({"target": target, **headers}))

    do_OPTIONS = do_GET


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
