"""Deploys a stack and checks every view of the dashboard, on a manager of the lab: views.py NGINX BUSYBOX [DIRECTORY FOR SCREENSHOTS]."""

import json
import sys
import tempfile
from pathlib import Path

from browser import Browser, login_link, swarm

SECRET = "correct-horse-battery"
MARKUP = "<img src=x onerror=alert(1)>"


def deploy(nginx, busybox):
    """Deploys "shop": web calls api, which the policy allows, and db, which it denies."""
    calls = "while sleep 1; do wget -qO/dev/null http://api/; nc -w1 db 5432 </dev/null; done 2>/dev/null"
    services = {
        "web": {"image": busybox, "command": ["sh", "-c", f"echo '{MARKUP}'; {calls}"], "deploy": {"replicas": 2}},
        "api": {"image": nginx, "ports": ["8080:80"], "environment": {"MODE": "old"}, "configs": ["site"], "deploy": {"replicas": 3}},
        "db": {"image": busybox, "command": ["httpd", "-f", "-p", "5432"], "secrets": ["password"], "volumes": ["data:/data"]},
        "backup": {"image": busybox, "command": ["echo", "saved"], "deploy": {"mode": "replicated-job", "schedule": "0 3 * * *"}},
    }
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "password").write_text(SECRET)
        Path(directory, "site").write_text(MARKUP)
        file = Path(directory, "compose.yaml")
        file.write_text(json.dumps({
            "services": {name: {"init": True, **service} for name, service in services.items()},
            "networks": {"default": {"driver_opts": {"swarm.allow": "shop_web->shop_api:80"}}},
            "secrets": {"password": {"file": "./password"}},
            "configs": {"site": {"file": "./site"}},
            "volumes": {"data": {}},
        }))
        swarm("stack", "deploy", "--detach=false", "-c", str(file), "shop")
    swarm("service", "update", "--quiet", "--env-add", "MODE=new", "--update-parallelism", "0", "shop_api")
    swarm("service", "update", "--detach", "--force", "shop_backup")


# Each view's URL, with an element and a text that it must show.
VIEWS = [
    ("/", ".tile.ok", "shop_api.3"),
    ("/stacks", "td", "shop_web"),
    ("/stacks/shop", "td", "shop_password"),
    ("/stacks/shop", "a[href^='http://'][href$=':8080']", ":8080"),
    ("/stacks/shop/deployments", "td", "service shop_api"),
    ("/services", "td", "8080:80/tcp"),
    ("/services/shop_api", "details", "Earlier tasks (3)"),
    ("/services/shop_api/settings", "dd", "shop_site (target=/"),
    ("/services/shop_api/versions", "del", "old"),
    ("/services/shop_api/events", "td", "update"),
    ("/services/shop_web/logs", ".log span", MARKUP),
    ("/jobs", "td", "0 3 * * *"),
    ("/jobs/shop_backup", "[aria-label=Runs] td", "Complete"),
    ("/jobs/shop_backup/logs", ".log span", "saved"),
    ("/tasks", "td", "shop_db.1"),
    ("/tasks/shop_db.1", ".diagnosis", "shop_db.1"),
    ("/routes", ".empty", "No routes"),
    ("/nodes", "td", "Leader"),
    ("/nodes/h1", ".facts", "Active"),
    ("/nodes/h1/settings", "dd", "linux/"),
    ("/networks", "td", "policy"),
    ("/networks/ingress", ".facts", "shop_api"),
    ("/networks/shop_default", "dd", "shop_web->shop_api:80"),
    ("/volumes", "td", "shop_data"),
    ("/volumes/shop_data", "dd", "shop_db.1"),
    ("/secrets", "td", "shop_db"),
    ("/secrets/shop_password", "dt", "ID"),
    ("/configs", "td", "shop_api"),
    ("/configs/shop_site", "pre", MARKUP),
    ("/traffic", ".map .allowed text", "/s"),
    ("/traffic?q=db", ".map .denied text", "denied"),
    ("/events", "td", "shop_api"),
    ("/audit", "td", "root"),
    ("/services/absent", "#title", "Not found"),
]


def every_view(page, pictures):
    """Each view loads from its URL, fits a phone, treats users' text as text and requests nothing elsewhere."""
    for path, selector, text in VIEWS:
        page.visit(path)
        page.shows(selector, text)
        assert page.eval("document.images.length") == 0, path
        origins = page.eval("performance.getEntriesByType('resource').map(entry => new URL(entry.name).origin)")
        assert set(origins) == {page.eval("location.origin")}, f"{path} requested {origins}"
        for name, width, height, dark in [("phone", 390, 844, True), ("desktop", 1400, 900, False)]:
            page.screen(width, height, dark)
            assert page.eval("document.documentElement.scrollWidth") <= width, f"{path} is wider than a {name}"
            if pictures:
                page.screenshot(f"{pictures}/{name}{path.replace('/', '-')}.png")


def secret_data_is_never_sent(page):
    secret = swarm("secret", "inspect", "--format", "{{.ID}}", "shop_password").strip()
    for path in ["live", f"details/secrets/{secret}"]:
        body = page.eval(f"""fetch('/api/{path}', {{headers: {{'x-swarm': localStorage.session}}}})
            .then(response => response.body.getReader().read()).then(({{value}}) => new TextDecoder().decode(value))""")
        assert secret in body and SECRET not in body, body


def keyboard_and_back_button(page):
    page.visit("/")
    page.press("/")
    page.type("shop_ap")
    page.shows("[aria-selected=true]", "shop_api")
    page.press("Enter")
    page.click(".tabs a", "Versions")
    page.wait("location.pathname === '/services/shop_api/versions'")
    for selector, text in [(".tabs [aria-current]", "Overview"), ("#title", "Overview")]:
        page.eval("history.back()")
        page.shows(selector, text)

    # Back closes a dialog, and restores a list's order and scroll position.
    page.screen(1400, 300)
    page.click(".menu a", "Tasks")
    page.click("th button", "Node")
    page.shows("th[aria-sort]", "Node")
    position = page.eval("scrollTo(0, 1000), scrollY")
    assert position > 0
    page.click(".marked", "shop_db.1")
    page.click(".parent a", "shop_db")
    page.click(".heading button", "Remove")
    page.wait("document.querySelector('dialog[open]')")
    page.eval("history.go(-2)")
    page.shows("th[aria-sort]", "Node")
    page.wait(f"!document.querySelector('dialog') && scrollY === {position}")
    page.screen(1400, 900)


def busy_log(page, busybox):
    """A terminal's long, coloured lines are shown as text, and they stay in place while the user reads."""
    script = r"i=0; while :; do i=$((i+1)); printf '\033]0;title\007\033[31mline\033(B\033[m %s é %0300d\n' $i 0; [ $i -lt 2100 ] || sleep 0.2; done"
    swarm("service", "create", "--quiet", "--name", "busy", "--init", "--tty", busybox, "sh", "-c", script)
    page.visit("/services/busy/logs?search=line")
    page.shows(".log span", "line 2100 é")
    assert page.eval("[...document.querySelectorAll('.log span')].every(line => /^line \\d+ é 0{300}$/.test(line.textContent))")
    log = "document.querySelector('.log')"
    assert page.eval(f"{log}.scrollWidth === {log}.clientWidth")

    def count():
        return swarm("service", "logs", "busy").count("\n")

    # Dropping the oldest lines leaves the others alone, and with them the user's selection.
    selected = page.eval(f"getSelection().selectAllChildren({log}.lastChild), getSelection().toString()")
    page.shows(".log span", f"line {count() + 3} é")
    assert page.eval("getSelection().toString()") == selected

    follow = "document.querySelector('.check input')"
    # A busy browser redraws the log before it delivers the scroll event.
    withhold = "addEventListener('scroll', event => event.stopPropagation(), true)"
    for pause in [f"{follow}.click()", f"{log}.scrollTop = 100", f"{withhold}, {log}.scrollTop = 100"]:
        page.eval(pause)
        page.shows(".toolbar", "Paused")
        view = f"[{log}.scrollTop, {log}.textContent]"
        before, later = page.eval(view), count() + 5
        page.until(lambda later=later: count() > later, "the task writes more")
        assert page.eval(view) == before, pause
        page.eval(f"{follow}.click()")
        page.shows(".log span", f"line {later} é")
    swarm("service", "rm", "busy")


def crash_loop(page, busybox):
    """The task that waits for its restart shows the log of the attempt that failed, and the finding links to the log."""
    swarm("service", "create", "--detach", "--quiet", "--name", "crash", "--restart-delay", "1h", busybox, "sh", "-c", "echo fatal; exit 3")
    page.visit("/services/crash")
    page.shows("[aria-label=Tasks] td", "exit code 3")
    page.shows("[aria-label=Tasks] td", "Waiting")
    page.shows(".findings a", "Open the log")
    page.click("[aria-label=Tasks] a", "Logs")
    page.shows(".log span", "fatal")
    swarm("service", "rm", "crash")


def routine_events_displace_no_others(page, nginx):
    """Creating 400 tasks makes more events than one response holds."""
    swarm("service", "create", "--detach", "--quiet", "--name", "many", "--replicas", "400", "--constraint", "node.hostname==absent", nginx)
    page.visit("/events?tasks=all")
    page.shows(".empty", "of 300 shown")
    page.visit("/events?q=shop_api")
    page.shows("td", "shop_api")
    swarm("service", "rm", "many")


def graphs(page):
    for path in ["/nodes/h1", "/services/shop_api", "/tasks/shop_db.1"]:
        page.visit(path)
        page.wait("document.querySelectorAll('.chart:has(.line)').length === 3")
        page.shows(".chart figcaption", "iB")


def logs(page):
    """The log follows new tasks, keeps earlier ones, and can be searched and downloaded."""
    page.visit("/services/shop_web/logs")
    greetings = "[...document.querySelectorAll('.log span')].filter(line => line.textContent.includes('<img')).length"
    page.wait(f"{greetings} === 2")
    swarm("service", "update", "--quiet", "--force", "--update-parallelism", "0", "shop_web")
    page.wait(f"{greetings} === 4")
    page.fill("[aria-label='Search the log']", "ONERROR")
    page.press("Enter")
    page.wait("location.search === '?search=ONERROR' && document.querySelectorAll('.log mark').length === 4")
    with tempfile.TemporaryDirectory() as directory:
        page.do("Page.setDownloadBehavior", behavior="allow", downloadPath=directory)
        page.click("button", "Download")
        file = Path(directory, "shop_web.log")
        page.until(lambda: file.exists() and file.read_text().count(MARKUP) == 4, "the log is saved")


def findings(page, nginx):
    """A finding has the code that `swarm status` gives it, and marks the service that it affects."""
    page.visit("/")
    page.shows_no_error()
    swarm("service", "create", "--detach", "--quiet", "--name", "fat", "--reserve-memory", "900g", nginx)
    page.shows(".findings [data-severity=error]", "insufficient memory")
    page.shows(".marked:has(.dot.error)", "fat")
    page.click(".findings a", "fat")
    page.shows(".diagnosis", "each task reserves 900GiB")
    page.wait("document.querySelector('.findings [data-code]').dataset.code")
    swarm("service", "rm", "fat")
    page.shows_no_error()


def undo(page):
    """Undoing a deployment first lists its steps."""
    page.visit("/stacks/shop")
    page.click("button", "Undo last deployment")
    page.shows("dialog li", "Remove service shop_web")
    page.click("dialog button", "Undo")
    page.until(lambda: "shop_web" not in swarm("service", "ls"), "the stack is removed")


def main():
    nginx, busybox, *pictures = sys.argv[1:]
    deploy(nginx, busybox)
    with Browser() as page:
        page.open(login_link())
        every_view(page, "".join(pictures))
        secret_data_is_never_sent(page)
        keyboard_and_back_button(page)
        logs(page)
        busy_log(page, busybox)
        graphs(page)
        findings(page, nginx)
        crash_loop(page, busybox)
        routine_events_displace_no_others(page, nginx)
        undo(page)


if __name__ == "__main__":
    main()
