"""Checks that the dashboard shows exactly the findings in the arguments, each as "SEVERITY CODE SUBJECT"."""

import sys

from browser import Browser, login_link

FINDINGS = """[...document.querySelectorAll('[data-code]')]
    .map(it => `${it.dataset.severity} ${it.dataset.code} ${it.querySelector('h3').textContent}`)"""

with Browser() as page:
    page.open(login_link("--role", "read"))
    page.wait("/Healthy|error|warning/.test(document.querySelector('.headline')?.textContent)")
    found = page.eval(FINDINGS)
    assert found == sys.argv[1:], f"the dashboard shows {found}"
