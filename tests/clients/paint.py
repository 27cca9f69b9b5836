"""Times the dashboard with 1,000 tasks, on a manager of the lab. The manager serves the files; the live stream is synthetic."""

import json
import statistics

from browser import Browser, login_link

NODES, SERVICES, TASKS = 20, 100, 1000


def cluster():
    node = {"up": True, "availability": "active", "cpus": 8, "memory": 2**35, "used": [10**9, 2**32]}
    service = {"image": "nginx", "mode": "replicated", "wanted": 10, "running": 10, "ports": [], "runs": [], "used": [10**8, 2**28]}
    task = {"state": "running", "runs": True, "text": "", "since": 1}
    return {
        "whole": True,
        "about": {"": {"checked": True}},
        "nodes": {f"n{n}": {"name": f"h{n}", **node} for n in range(NODES)},
        "services": {f"s{n}": {"name": f"app{n}", **service} for n in range(SERVICES)},
        "tasks": {f"t{n}": {"name": f"app{n // 10}.{n % 10 + 1}", "service": f"s{n // 10}", "node": f"n{n % NODES}", **task} for n in range(TASKS)},
    }


# Replaces the event stream, and records when the frame with all tasks has been drawn.
SETUP = """
window.EventSource = class {
  constructor() {
    window.send = (data) => this.onmessage({data});
    setTimeout(send, 0, %s);
    setInterval(send, 3000, '{}');
  }
};
window.painted = new Promise(done => new MutationObserver(() => {
  if (document.querySelectorAll('.tile').length === %d) requestAnimationFrame(() => setTimeout(() => done(performance.now())));
}).observe(document, {childList: true, subtree: true}));
"""
# Scrolls to the end in 60 frames, and returns each frame's duration.
SCROLL = """(async () => {
  const frames = [];
  for (let last = await new Promise(requestAnimationFrame); frames.length < 60;) {
    scrollBy(0, (document.documentElement.scrollHeight - innerHeight) / 60);
    const now = await new Promise(requestAnimationFrame);
    frames.push(now - last);
    last = now;
  }
  return frames;
})()"""
FRAME = "new Promise(done => requestAnimationFrame(() => setTimeout(done)))"
UPDATES = 20


def cpu_time(page):
    """Returns the CPU time of the page's main thread since it was loaded, in milliseconds."""
    metrics = page.do("Performance.getMetrics")["metrics"]
    return 1000 * next(metric["value"] for metric in metrics if metric["name"] == "TaskDuration")


def cost(page, *scripts):
    """Returns the mean CPU time of running a script and drawing its result."""
    before = cpu_time(page)
    for script in scripts:
        page.eval(f"{script}; {FRAME}")
    return (cpu_time(page) - before) / len(scripts)


def lists(page):
    """Times opening each long list, and a live update of one task in it."""
    tasks = list(cluster()["tasks"].items())[:UPDATES]
    for path in ["/tasks", "/services", "/nodes", "/"]:
        opening = cost(page, f"document.querySelector('.menu a[href=\"{path}\"]').click()")
        messages = [json.dumps({"tasks": {key: {**task, "text": path}}}) for key, task in tasks]
        update = cost(page, *(f"send({json.dumps(message)})" for message in messages))
        print(f"{path} takes {opening:.0f} ms of CPU time to open, and {update:.1f} ms per live update")


def main():
    with Browser() as page:
        page.open(login_link())
        page.wait("document.querySelector('#title')")
        page.screen(1400, 900)
        page.do("Page.addScriptToEvaluateOnNewDocument", source=SETUP % (json.dumps(json.dumps(cluster())), TASKS))
        page.do("Performance.enable", timeDomain="threadTicks")
        times, work = [], []
        for _ in range(7):
            page.visit("/")
            times.append(page.eval("painted"))
            work.append(cpu_time(page))
        frames = page.eval(SCROLL)
        print(f"{TASKS} tasks painted after {statistics.median(times):.0f} ms (median; fastest {min(times):.0f} ms), with {statistics.median(work):.0f} ms of CPU time")
        print(f"a frame takes {statistics.median(frames):.1f} ms while scrolling (median; slowest {max(frames):.0f} ms)")
        lists(page)


if __name__ == "__main__":
    main()
