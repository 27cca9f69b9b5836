"""Uses the page of a cluster as people do, on a host of the lab: page.py SERVICE IMAGE [FOLDER FOR PICTURES]."""

import json
import statistics
import subprocess
import sys
import time

from browser import Browser


def swarm(*words):
    return subprocess.run(["swarm", *words], check=True, capture_output=True, text=True).stdout


def main():
    service, image = sys.argv[1], sys.argv[2]
    link = swarm("dashboard").splitlines()[0]
    tiles = f"[...document.querySelectorAll('.tile.good')].filter(tile => tile.textContent.startsWith('{service}.')).length"
    button = "[...document.querySelectorAll('{}')].find(button => {}).click()"
    with Browser() as page:
        page.open(link)
        page.wait("document.querySelector('.headline')?.textContent.includes('All is well')")
        paint = statistics.median(page.first_paint() for _ in range(5))
        assert paint < 500, f"first paint after {paint} ms"
        assert page.wait(f"{tiles} === 3")

        # The command scales: the page has it within a second of the task running, and so has another page.
        swarm("service", "scale", f"{service}=5")
        begun = time.monotonic()
        page.wait(f"{tiles} === 5")
        assert time.monotonic() - begun < 1, "the page lags"
        # The page scales: the command says so.
        page.eval(button.format(".scale button", f"button.ariaLabel === 'One replica less of {service}'"))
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

        loaded = json.loads(page.eval("JSON.stringify(performance.getEntriesByType('resource').map(entry => new URL(entry.name).origin))"))
        assert set(loaded) == {page.eval("location.origin")}, f"asked elsewhere: {loaded}"
    with Browser() as stranger:
        # The link has been used.
        stranger.open(link)
        assert "has been used" in stranger.eval("document.body.textContent")
    swarm("dashboard", "--off")


main()
