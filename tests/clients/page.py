"""Uses the page of a cluster as people do, on a host of the lab: page.py SERVICE IMAGE [FOLDER FOR PICTURES]."""

import json
import statistics
import subprocess
import sys
import time

from browser import Browser


def swarm(*words):
    return subprocess.run(["swarm", *words], check=True, capture_output=True, text=True).stdout


def click(page, selector, condition):
    found = f"[...document.querySelectorAll('{selector}')].find(button => {condition} && !button.disabled)"
    page.wait(found)
    page.eval(f"{found}.click()")


def asks(page, press, state, *effects):
    """An action names its effects and sends nothing until it is confirmed; then `state` changes."""
    page.eval("""window.realFetch ??= fetch; window.posts = 0;
        window.fetch = (url, options) => { if (options?.method === 'POST') posts++; return realFetch(url, options); }; null""")
    before = state()
    for answer in ["button.textContent === 'Cancel'", None, "button.textContent !== 'Cancel'"]:
        press()
        page.wait("document.querySelector('dialog[open]')")
        text = page.eval("document.querySelector('dialog').textContent")
        assert all(effect in text for effect in effects), f"{effects} in {text}"
        assert page.eval("document.activeElement.textContent") == "Cancel"
        assert page.eval("posts") == 0 and state() == before, f"done without confirmation: {text}"
        if answer:
            click(page, "dialog button", answer)
        else:
            page.do("Input.dispatchKeyEvent", type="rawKeyDown", key="Escape", code="Escape", windowsVirtualKeyCode=27)
        page.wait("!document.querySelector('dialog')")
    page.until(lambda: state() != before, f"the effect of: {text}")


def confirmations(page, image):
    """Every other action that stops a task or ends autoscaling."""
    def field(path):
        return lambda: swarm("service", "inspect", "--format", "{{json .Spec." + path + "}}", "db").strip()

    def in_panel(label):
        return lambda: click(page, "aside button", f"button.textContent === '{label}'")

    def more():
        click(page, ".scale button", "button.ariaLabel === 'Scale up db'")

    swarm("service", "create", "--quiet", "--name", "db", "--replicas", "1..4", "--constraint", "node.hostname==h3", image)
    page.wait("document.body.textContent.includes('autoscaling 1..4')")
    asks(page, more, field("Mode.Replicated.Replicas"), "ends autoscaling (1..4 replicas)")
    page.wait("!document.body.textContent.includes('autoscaling 1..4')")
    # More replicas of a fixed number stop nothing.
    more()
    page.until(lambda: field("Mode.Replicated.Replicas")() == "3", "3 replicas without a question")

    click(page, ".service h3 button", "button.textContent === 'db'")
    asks(page, in_panel("Restart tasks"), field("TaskTemplate.ForceUpdate"), "stops and replaces its tasks")
    asks(page, in_panel("Roll back"), field("TaskTemplate.ForceUpdate"), "previous version", image)
    page.eval("""{ const input = document.querySelector('aside input'); input.value = input.value.replace('nginx', 'busybox');
        input.dispatchEvent(new Event('input')); }""")
    asks(page, in_panel("Update"), field("TaskTemplate.ContainerSpec.Image"), "busybox", "stops and replaces its tasks")
    swarm("service", "rm", "db")

    # As with `swarm node drain`, the other replicas move and one that fits nowhere else keeps running.
    def states(service):
        return swarm("service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}} {{.CurrentState}}", service)

    swarm("service", "create", "--quiet", "--name", "pinned", "--constraint", "node.hostname==h3", image)
    page.wait("[...document.querySelectorAll('.tile.good')].some(tile => tile.textContent === 'pinned.1')")
    click(page, ".node h3 button", "button.textContent === 'h3'")
    asks(page, in_panel("Drain"), lambda: swarm("node", "inspect", "--format", "{{.Spec.Availability}}", "h3"), "Drain h3?", "pinned.1")
    page.until(lambda: len(states("pinned").splitlines()) == 2, "a replacement waits")
    assert "h3 Running" in states("pinned"), states("pinned")


def main():
    service, image = sys.argv[1], sys.argv[2]
    link = swarm("dashboard").splitlines()[0]
    tiles = f"[...document.querySelectorAll('.tile.good')].filter(tile => tile.textContent.startsWith('{service}.')).length"
    button = "[...document.querySelectorAll('{}')].find(button => {}).click()"
    with Browser() as page:
        page.open(link)
        page.wait("document.querySelector('.headline')?.textContent.includes('Healthy')")
        paint = statistics.median(page.first_paint() for _ in range(5))
        print(f"first paint after {paint:.0f} ms")
        assert page.wait(f"{tiles} === 3")

        # The command scales: the page shows it without a reload.
        swarm("service", "scale", f"{service}=5")
        begun = time.monotonic()
        page.wait(f"{tiles} === 5")
        print(f"new tasks shown after {time.monotonic() - begun:.2f} s")
        # The page scales: the command says so.
        asks(page, lambda: click(page, ".scale button", f"button.ariaLabel === 'Scale down {service}'"),
             lambda: swarm("service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", service), "from 5 to 4", "stops 1 task")
        page.until(lambda: swarm("service", "inspect", "--format", "{{.Spec.Mode.Replicated.Replicas}}", service).strip() == "4", "4 replicas")

        # A task that cannot run: the same cause as the command names.
        swarm("service", "create", "--detach", "--quiet", "--name", "fat", "--reserve-memory", "900g", image)
        page.wait("document.querySelector('.findings')?.textContent.includes('insufficient memory on')")
        page.eval(button.format(".findings button", "button.textContent.includes('fat')"))
        page.wait("document.querySelector('aside .parts')?.textContent.includes('each task reserves 900GiB')")
        if len(sys.argv) > 3:
            for name, width, height, dark in [("light", 1300, 900, False), ("dark", 1300, 900, True), ("phone", 390, 844, False)]:
                page.look(f"{sys.argv[3]}/{name}.png", width, height, dark)
        swarm("service", "rm", "fat")

        # By keyboard: Escape closes it.
        page.do("Input.dispatchKeyEvent", type="keyDown", key="Escape", code="Escape", windowsVirtualKeyCode=27)
        page.wait("!document.querySelector('aside')")
        # Its log, and a terminal in it.
        page.eval(button.format(".tile.good", f"button.textContent.startsWith('{service}.')"))
        page.wait("document.querySelector('aside .row button')")
        page.eval(button.format("aside button", "button.textContent === 'Terminal'"))
        page.wait("document.querySelector('.xterm-rows')?.textContent.match(/[#$]/)")
        page.type("echo $((40 + 2))0\r")
        page.wait("document.querySelector('.xterm-rows').textContent.includes('420')")
        page.eval(button.format("aside button", "button.textContent === 'Log'"))
        page.wait("document.querySelector('pre.log')")

        confirmations(page, image)

        loaded = json.loads(page.eval("JSON.stringify(performance.getEntriesByType('resource').map(entry => new URL(entry.name).origin))"))
        assert set(loaded) == {page.eval("location.origin")}, f"asked elsewhere: {loaded}"
    with Browser() as stranger:
        # The link has been used.
        stranger.open(link)
        assert "has been used" in stranger.eval("document.body.textContent")
    swarm("dashboard", "--off")


main()
