"""A site whose /admin needs a password, /office an address, and /account a login at another service."""

import json

from browser import Browser
from harness import (
    ADDRESSES,
    expect,
    get,
    on,
    prepare,
    route,
    run,
    serve,
    swarm,
    until,
    wait_status,
)

SITE = "https://shop.example"
# Some server takes each of these for the path /{name}.
SPELLINGS = ["/{name}", "/{name}/", "/{name}/x?y", "/{upper}", "//{name}", "/./{name}", "/%2e/{name}", "/%{code}{rest}", "/%25{code}{rest}",
             "/{name}%2fx", "/%2f{name}", "/\\{name}", "/{name};a=b", "/;a/{name}", "/{name}.", "/{name}%20", "/{name}%00",
             "/x/../{name}", "/x/%2e%2e/{name}", "/x/..;/{name}", "/x/..%2f{name}", "/x\\..\\{name}", "/api/../{name}"]


def users(*entries):
    """Returns an htpasswd file for triples of a hash's flag, a name and a password."""
    return "".join(run("htpasswd", "-nb", *entry).strip() + "\n" for entry in entries)


def no_spelling_passes(name, refusal):
    for spelling in SPELLINGS:
        target = spelling.format(name=name, upper=name.upper(), code=f"{ord(name[0]):x}", rest=name[1:])
        for version in ("--http1.1", "--http2"):
            expect(get(SITE, version, "--request-target", target).status, 400 if ".." in target or "%2e%2e" in target else refusal, f"{version} {target}")
    for flags in (["-H", "Host: SHOP.example.:443"], ["--http1.1", "--request-target", f"{SITE}/{name}"], ["--head"], ["-X", "OPTIONS"],
                  ["--http1.1", "-H", "Connection: Upgrade", "-H", "Upgrade: websocket"], ["-H", "Content-Type: application/grpc", "--data", ""]):
        expect(get(f"{SITE}/{name}", *flags).status, refusal, f"/{name} {flags}")
    expect(get(f"{SITE}/{name}istrator").status, 200)


def shown(browser, path):
    """Waits for the page that shows the request for `path`."""
    browser.wait(f"location.pathname === '{path}' && document.readyState === 'complete' && document.body.innerText.includes('target')")
    return json.loads(browser.eval("document.body.innerText"))


def type_passwords(browser, url, passwords):
    """Opens `url`, and answers each of the browser's prompts as the user ada."""
    def send(method, **params):
        browser.socket.send(json.dumps({"id": 0, "method": method, "params": params}))

    browser.do("Fetch.enable", handleAuthRequests=True, patterns=[{"urlPattern": url}])
    send("Page.navigate", url=url)
    while passwords:
        event = json.loads(browser.socket.recv())
        if event.get("method") == "Fetch.requestPaused":
            send("Fetch.continueRequest", requestId=event["params"]["requestId"])
        elif event.get("method") == "Fetch.authRequired":
            answer = {"response": "ProvideCredentials", "username": "ada", "password": passwords.pop(0)}
            send("Fetch.continueWithAuth", requestId=event["params"]["requestId"], authChallengeResponse=answer)


def in_chromium():
    with Browser() as browser:
        browser.open("https://www.shop.example/cart?a=1")
        expect([shown(browser, "/cart")[part] for part in ("host", "target")], ["shop.example", "/cart?a=1"])
        type_passwords(browser, f"{SITE}/admin/", ["wrong", "pä:ss"])
        expect(shown(browser, "/admin/")["x-forwarded-user"], "ada")
        expect(browser.eval("fetch('/admin/data').then(it => it.status)"), 200)
        expect(browser.eval("fetch('/admin/data', {credentials: 'omit'}).then(it => it.status)"), 401)
        browser.do("Page.navigate", url=f"{SITE}/account/orders")
        browser.click("button", "Log in")
        expect(shown(browser, "/account/orders")["remote-user"], "ada")


prepare()
swarm("secret", "create", "users", "-", stdin=users(("-B", "ada", "pä:ss"), ("-m", "bob", "sesame")))
serve("auth", route("port=8000", "auth.example"), "echo_server.py")
serve("web", [*route("port=8000"), *route("redirect=shop.example", "www.shop.example"),
              *route("port=8000,path=/api,strip-prefix,header=X-Frame-Options: DENY"),
              *route("port=8000,path=/admin,basic-auth=users"),
              *route(f"port=8000,path=/office,allow={ADDRESSES['h2']}/32"),
              *route("port=8000,path=/account,forward-auth=auth:8000/verify,forward-auth-header=Remote-User")], "echo_server.py")
wait_status(200, f"{SITE}/admin", "--user", "bob:sesame")
wait_status(302, f"{SITE}/account")

for name, refusal in [("admin", 401), ("office", 403), ("account", 302)]:
    no_spelling_passes(name, refusal)
for credentials in ("bob:wrong", "bob:", "eve:sesame"):
    expect(get(f"{SITE}/admin", "--user", credentials).status, 401, credentials)
run(*on("h2", "curl", "-fsSk", "--connect-to", f"::{ADDRESSES['h2']}:", f"{SITE}/office"))
expect(get(f"{SITE}/office", "-H", f"X-Forwarded-For: {ADDRESSES['h2']}").status, 403)

# No client names its own user, on any route of the service.
forged = ["-H", "Remote-User: eve", "-H", "Remote_User: eve", "-H", "X-Forwarded-User: eve", "--cookie", "session=ada", "--user", "bob:sesame"]
for path, expected in [("/", {}), ("/admin", {"x-forwarded-user": "bob"}), ("/account", {"remote-user": "ada"})]:
    expect({name: value for name, value in get(SITE + path, *forged).json().items() if name.endswith("user")}, expected, path)

stripped = get(f"{SITE}/api/v1?a")
expect([stripped.json()["target"], stripped.json()["x-forwarded-prefix"], stripped.headers["x-frame-options"]], ["/v1?a", "/api", "DENY"])

in_chromium()

swarm("secret", "update", "users", "-", stdin=users(("-B", "ada", "new")))
wait_status(401, f"{SITE}/admin", "--user", "bob:sesame")
expect([get(f"{SITE}/admin", "--user", it).status for it in ("ada:pä:ss", "ada:new")], [401, 200])

swarm("service", "scale", "--detach", "auth=0")
until(lambda: get(f"{SITE}/account", "--cookie", "session=ada").status == 503, "without its authentication service, the route refuses")
