"""Forward authentication with the real oauth2-proxy, set up as in docs/https.md. Only its identity provider is a stand-in."""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlencode, urlsplit

from harness import (
    ADDRESSES,
    LAB,
    expect,
    get,
    prepare,
    route,
    serve,
    swarm,
    wait_status,
)

PROVIDER = f"http://{ADDRESSES['h1']}:9000"
PROGRAM = "/var/cache/swarm-lab/tools/bin/oauth2-proxy"


class Provider(BaseHTTPRequestHandler):
    """Logs everyone in as alice."""

    def do_GET(self):
        url = urlsplit(self.path)
        query = {name: values[0] for name, values in parse_qs(url.query).items()}
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(302 if url.path == "/login" else 200)
        if url.path == "/login":
            self.send_header("Location", query["redirect_uri"] + "?" + urlencode({"code": "c", "state": query["state"]}))
        self.end_headers()
        self.wfile.write(json.dumps({"access_token": "t", "email": "alice@shop.example"}).encode())

    do_POST = do_GET


prepare()
threading.Thread(target=ThreadingHTTPServer(("", 9000), Provider).serve_forever, daemon=True).start()
swarm("service", "create", "--name", "app_sso", *route("port=4180", "www.shop.example"), f"--mount=type=bind,src={PROGRAM},dst=/sso,readonly",
      LAB["image"], "/sso", "--provider=keycloak", f"--login-url={PROVIDER}/login", f"--redeem-url={PROVIDER}/token",
      f"--profile-url={PROVIDER}/user", f"--validate-url={PROVIDER}/user", "--client-id=a", "--client-secret=b", "--cookie-secret=" + "s" * 32,
      "--email-domain=*", "--http-address=:4180", "--reverse-proxy", "--upstream=static://202", "--set-xauthrequest", "--skip-provider-button",
      "--redirect-url=https://www.shop.example/oauth2/callback", "--cookie-domain=shop.example", "--whitelist-domain=.shop.example")
RULE = "port=8000,forward-auth=app_sso:4180/,forward-auth-header=X-Auth-Request-Email"
serve("wiki", [*route(RULE), *route(RULE + ",path=/api,allow-preflight")], "echo_server.py")
PREFLIGHT = ["-X", "OPTIONS", "-H", "Origin: https://a.example", "-H", "Access-Control-Request-Method: POST"]
wait_status(200, "https://shop.example/api", *PREFLIGHT)
expect(get("https://shop.example/", *PREFLIGHT).status, 302, "a preflight without the option")
expect(get("https://shop.example/api").status, 302, "a visitor without a session")

page = get("https://shop.example/index.html?x=1", "--location", "--cookie-jar", "jar", "-H", "X-Auth-Request-Email: root")
expect(page.status, 200, page.text)
assert "/index.html?x=1" in page.text and "alice@shop.example" in page.text and "root" not in page.text, page.text
