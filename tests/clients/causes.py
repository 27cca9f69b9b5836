"""Looks for causes on the page of a cluster. For each line "NAME CAUSE" that it reads, it clicks on the name and prints "shown"."""

import json
import subprocess
import sys

from browser import Browser

link = subprocess.run(["swarm", "dashboard"], check=True, capture_output=True, text=True).stdout.splitlines()[0]
with Browser() as page:
    page.open(link)
    for line in sys.stdin:
        name, cause = map(json.dumps, line.strip().split(" ", 1))
        button = f"[...document.querySelectorAll('main h3 button')].find(button => button.textContent === {name})"
        page.wait(button)
        page.eval(f"{button}.click()")
        page.wait(f"document.querySelector('#title')?.textContent === {name} && document.querySelector('aside p.bad')?.textContent.includes({cause})")
        print("shown", flush=True)
