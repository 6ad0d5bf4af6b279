"""Measures `dray web` in Chromium, with a service of 2,000 tasks beside one of 20.

`python -m benchmarks.client.web_dashboard` prints JSON. It needs `chromium` on PATH, but no
cluster: the scheduler of `benchmarks.client.tui_under_load` reports 50 changes a second, and every
5 s the usage of all tasks.

- *open*: from navigating to the service until its replicas are listed;
- *filter*: from Enter in the filter until the one matching replica is listed;
- *cpu*, *memory*: of the `dray web` process, while the page is open and updates itself.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import statistics
import subprocess
import sys
import time
from dataclasses import replace

from benchmarks.client import tui_under_load
from benchmarks.support.provenance import about
from dray.model import SlotKey
from tests.upstream.web.browser import chromium

TASK_COUNTS = (20, 2_000)
NODES = 100
CHANGES_PER_S = 50
RUNS = 15
IDLE_S = 20.0
PATH = "/service?project=project-00&service=service-0"


class OneServiceScheduler(tui_under_load.Told):
    """Reports all tasks as replicas of one service."""

    def __init__(self, tasks):
        self._slots = {}
        super().__init__(tasks, NODES, CHANGES_PER_S)

    def _reply(self, changes, *, is_complete=False):
        moved = []
        for change in changes:
            if (task := change.task) is not None:
                slot = self._slots.setdefault(task.task_id, len(self._slots) + 1)
                task = replace(task, slot=SlotKey("project-00", "service-0", slot))
            moved.append(replace(change, task=task))
        return super()._reply(tuple(moved), is_complete=is_complete)


@contextlib.contextmanager
def start(*arguments):
    """Run a Python module; yield its process id and the first line that it prints."""
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process.pid, process.stdout.readline().strip()
        finally:
            process.terminate()


def measure(browser, tasks):
    """Return the figures for a service of so many tasks."""
    with (
        start("benchmarks.client.web_dashboard", "--scheduler", str(tasks)) as (_, port),
        start("dray.cli", "web", "--host", f"127.0.0.1:{port}") as (pid, link),
        contextlib.closing(browser.new_context(base_url=link.partition("/#")[0])) as context,
    ):
        page = context.new_page()
        page.goto(link)
        page.locator("#status .identity").wait_for()
        open_ms, filter_ms = [], []
        for _ in range(RUNS):
            started_s = time.monotonic()
            page.goto(PATH)
            page.wait_for_function("() => document.querySelector('#replicas tbody tr')")
            open_ms.append(1000 * (time.monotonic() - started_s))
            page.get_by_label("Filter replicas").fill(f"service-0.{tasks}")
            started_s = time.monotonic()
            page.keyboard.press("Enter")
            page.wait_for_function("() => document.querySelectorAll('tbody tr').length == 1")
            filter_ms.append(1000 * (time.monotonic() - started_s))
        page.goto(PATH)
        before_s = tui_under_load.processor_s(pid)
        page.wait_for_timeout(1000 * IDLE_S)
        return {
            "open_median_ms": round(statistics.median(open_ms)),
            "filter_median_ms": round(statistics.median(filter_ms)),
            "cpu_percent": round(100 * (tui_under_load.processor_s(pid) - before_s) / IDLE_S, 1),
            "memory_mib": round(tui_under_load.memory_mib(pid)),
        }


def main():
    """Print the results, or act as the scheduler."""
    if sys.argv[1:2] == ["--scheduler"]:
        asyncio.run(tui_under_load.serve(OneServiceScheduler(int(sys.argv[2]))))
        return
    origin = about("web_dashboard")
    with chromium() as browser:
        small, large = (measure(browser, tasks) for tasks in TASK_COUNTS)
    ratios = {name: round(large[name] / small[name], 2) for name in small}
    results = {"tasks_20": small, "tasks_2000": large, "ratios": ratios}
    print(json.dumps({**origin, **results}, indent=2))


if __name__ == "__main__":
    main()
