"""Looks for causes on the dashboard. For each line "NAME CAUSE" that it reads, it opens that object's page and prints "shown"."""

import sys

from browser import Browser, login_link

with Browser() as page:
    page.open(login_link())
    page.wait("document.querySelector('#title')")
    for line in sys.stdin:
        name, cause = line.strip().split(" ", 1)
        page.fill(".search input", name)
        page.shows("[aria-selected=true]", name)
        page.press("Enter")
        page.shows("#title", name)
        page.shows(".diagnosis .summary", cause)
        print("shown", flush=True)
