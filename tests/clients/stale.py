"""Checks that the dashboard of a manager without a quorum shows the last known state and says so: stale.py SERVICE PID-OF-SWARMD."""

import os
import signal
import sys

from browser import Browser, login_link

with Browser() as page:
    page.open(login_link())
    page.shows("[data-stale]", "may be stale")
    page.wait("document.querySelector('[data-code=quorum-lost]')")
    page.visit(f"/services/{sys.argv[1]}/settings")
    page.shows("dt", "Image")
    assert page.eval("[...document.querySelectorAll('.heading button')].every(button => button.disabled)")
    # Timed without the page's own loading, which depends on the machine's load.
    elapsed = page.eval("""(async () => {
      const begun = performance.now();
      await new Promise(done => new EventSource(`/api/live?session=${localStorage.session}`).onmessage = done);
      return performance.now() - begun;
    })()""")
    assert elapsed < 2000, f"the live view took {elapsed} ms"

    # Like a manager that has lost power, a stopped one closes no connection.
    os.kill(int(sys.argv[2]), signal.SIGSTOP)
    try:
        page.shows("[data-stale]", "Cannot connect to the manager")
    finally:
        os.kill(int(sys.argv[2]), signal.SIGCONT)
    page.wait("!document.body.textContent.includes('Cannot connect to the manager')")
