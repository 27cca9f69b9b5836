"""Changes the cluster behind the dashboard's open dialogs, on a manager of the lab: confirmations.py IMAGE."""

import json
import sys

from browser import Browser, login_link, swarm

REFUSAL = "has changed since the plan was shown"


def fail_next_post(page, delivered):
    """Makes the page's next POST fail, before or after the server has handled it."""
    page.eval(f"""(real => window.fetch = async (url, options) => {{
        if (options?.method !== 'POST') return real(url, options);
        window.fetch = real;
        if ({json.dumps(delivered)}) await real(url, options);
        throw new TypeError('connection lost');
    }})(fetch); null""")


def ask(page, button, value=None):
    page.click(".heading button", button)
    page.wait("document.querySelector('dialog[open]')")
    if value:
        page.fill("dialog input", value)


def agree(page):
    page.wait("(it => !it.disabled && (it.click(), true))(document.querySelector('dialog button:last-child'))")


def accepted(page):
    agree(page)
    page.wait("!document.querySelector('dialog')")


def refused(page, state):
    """Confirms the open dialog, which must say that it is outdated and leave `state` as it is."""
    before = state()
    agree(page)
    page.shows("dialog .error", REFUSAL)
    assert state() == before, f"{before} became {state()}"
    page.click("dialog button", "Cancel")
    page.wait("!document.querySelector('dialog')")


def spec(service):
    return lambda: swarm("service", "inspect", "--format", "{{json .Spec}}", service)


def undo(page, other, image):
    def deploy(release):
        service = {"image": image, "environment": {"RELEASE": str(release)}, "deploy": {"replicas": 0}}
        swarm("stack", "deploy", "--detach", "-c", "-", "shop", stdin=json.dumps({"services": {"web": service}}))

    state, button = spec("shop_web"), "Undo last deployment"
    deploy(1)
    deploy(2)
    for user in [page, other]:
        user.visit("/stacks/shop")
        ask(user, button)
        user.shows("dialog", "before deployment #2")
    accepted(other)
    refused(page, state)
    assert "RELEASE=1" in state()

    deploy(2)
    ask(page, button)
    fail_next_post(page, delivered=True)
    agree(page)
    page.shows("dialog .error", "connection lost")
    refused(page, state)
    assert "RELEASE=1" in state()

    ask(page, button)
    page.shows("dialog", "This removes the stack")
    deploy(3)
    refused(page, state)


def services(page, image):
    swarm("service", "create", "--detach", "--name", "web", "--replicas", "0", image)
    swarm("service", "create", "--detach", "--name", "job", "--mode", "replicated-job", image, "true")
    swarm("service", "update", "--detach", "--label-add", "first=1", "web")
    page.visit("/services/web")
    dialogs = [("Scale", "3"), ("Update image", image.replace("nginx", "busybox")), ("Restart tasks", None), ("Roll back", None), ("Remove", None)]
    for number, (button, value) in enumerate(dialogs):
        ask(page, button, value)
        swarm("service", "update", "--detach", "--label-add", f"change={number}", "web")
        refused(page, spec("web"))

    ask(page, "Scale", "3")
    swarm("service", "scale", "--detach", "web=1")
    page.shows("dialog", "with 1 replica")
    refused(page, spec("web"))

    # The progress of an update is no change of the plan.
    swarm("service", "update", "--detach", "--force", "--update-monitor", "2s", "web")
    ask(page, "Remove")
    page.until(lambda: "completed" in swarm("service", "inspect", "--format", "{{json .UpdateStatus}}", "web"), "the update ends")
    accepted(page)

    page.visit("/jobs/job")
    ask(page, "Run now")
    fail_next_post(page, delivered=True)
    agree(page)
    page.shows("dialog .error", "connection lost")
    refused(page, spec("job"))


def nodes(page, image):
    def availability():
        return swarm("node", "inspect", "--format", "{{.Spec.Availability}}", "h3").strip()

    page.visit("/nodes/h3")
    ask(page, "Drain")
    swarm("service", "create", "--quiet", "--name", "pinned", "--constraint", "node.hostname==h3", "--update-monitor", "1ms", image)
    refused(page, availability)
    ask(page, "Drain")
    swarm("node", "update", "--availability", "pause", "h3")
    refused(page, availability)

    # The second click of a double click finds the same button.
    page.shows(".facts", "Paused")
    place = "[...document.querySelectorAll('.heading button')].find(it => it.textContent === 'Activate').getBoundingClientRect()"
    x, y = page.eval(f"(box => [box.x + box.width / 2, box.y + box.height / 2])({place})")
    page.click(".heading button", "Activate")
    page.shows(".facts", "Active")
    assert page.eval(f"(it => [it.textContent, it.disabled])(document.elementFromPoint({x}, {y}))") == ["Activate", True]


def logout(page):
    fail_next_post(page, delivered=False)
    page.click("button", "Log out")
    page.shows(".toast .error", "The logout failed")
    # The session has ended although the response is lost, so the next attempt succeeds.
    fail_next_post(page, delivered=True)
    page.click(".toast button", "Dismiss")
    page.wait("!document.querySelector('.toast .error')")
    page.click("button", "Log out")
    page.shows(".toast .error", "The logout failed")
    page.click("button", "Log out")
    page.shows("#progress", "not logged in")


def main():
    (image,) = sys.argv[1:]
    with Browser() as page:
        page.open(login_link())
        with Browser() as other:
            other.open(login_link())
            undo(page, other, image)
        services(page, image)
        nodes(page, image)
        logout(page)


if __name__ == "__main__":
    main()
