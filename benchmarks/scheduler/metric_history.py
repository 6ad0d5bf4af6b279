"""Measures what the history of metrics costs the leader, and how fast it is read. Prints JSON.

    python -m benchmarks.scheduler.metric_history [--services 200]

One project has so many services, each with two replicas and a route, and random usage. The real
recorder samples one hour on a virtual clock, with its writes and the merge at the end. That hour is
then copied to fill eight days, and read through the API and, by `dray web`, in Chromium. Other
nodes do no work for the history, except that each manager stores and merges the same files.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import re
import statistics
import subprocess
import sys
import tempfile
import time
import tracemalloc
from dataclasses import replace
from operator import sub
from pathlib import Path
from typing import Final
from unittest import mock

from benchmarks.support.provenance import about
from dray.model import IngressRoute, NodeUsage, ServiceExtensions, TaskUsage
from dray.scheduler.features.history.core.blocks import ALL_MINUTES, BlockId
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.core.retention import HOURS_MAX
from dray.scheduler.features.history.feature import SAMPLE_INTERVAL_S
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.state.core.interfaces import LeaderState
from tests.contract.client.last_night import MIB, count_requests
from tests.contract.client.rig import ApiScheduler, cluster, project_of, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task
from tests.upstream.web.browser import DRAY, chromium, open_page

NODES: Final = 10
REPEATS: Final = 5
DAY_S: Final = 86_400


async def deploy(made, count):
    """Deploy the services, and return their names and tasks."""
    names = [f"service{number:04}" for number in range(count)]
    services = (
        a_service(name, dray=ServiceExtensions(ingress=(IngressRoute(f"{name}.test", 80),)))
        for name in names
    )
    await with_nodes(made, NODES)
    async with made.client() as client:
        await client.apply_project(project_of(*services))
    tasks = [a_task(n + 1, a_slot(n % 2 + 1, names[n // 2])) for n in range(2 * count)]
    await made.assign({number + 1: tasks[number::NODES] for number in range(NODES)})
    return names, tasks


def list_samples(made, names, tasks):
    """Return reports of nodes and proxies; a prime number of them, so that minutes differ."""
    draw, samples = random.Random(1).randrange, []
    for number in range(101):
        nodes = {
            node_id: replace(node, usage=NodeUsage(draw(4_000), draw(1 << 33), draw(1 << 36)))
            for node_id, node in made.observed.nodes.items()
        }
        usage = {
            task.task_id: TaskUsage(
                task.task_id,
                draw(200),
                (200 + draw(20)) * MIB,
                *(number * MIB + draw(MIB) for _ in range(4)),
            )
            for task in tasks
        }
        requests = {
            (a_key(name), f"https://{name}.test"): count_requests(draw(50), 2 ** -draw(9), draw(2))
            for name in names
        }
        samples.append((LeaderState(replace(made.observed, nodes=nodes), usage), requests))
    return samples


def record_hour(files, snapshot, samples, hour):
    """Record an hour and its merge; return the bytes of one minute's file."""
    recorder, size_bytes = Recorder(), 0
    for number in range(1, int(3_665 / SAMPLE_INTERVAL_S) + 1):
        now_s = 3_600 * hour + number * SAMPLE_INTERVAL_S
        sample = samples[number % len(samples)]
        if block := recorder.update(snapshot, *sample, now_s, SAMPLE_INTERVAL_S):
            files.add_block(*block, hour)
            size_bytes = len(block[1])
    return size_bytes


def measure_recording(directory, snapshot, samples):
    """Return the cost of recording, and leave eight days of history."""
    now_hour, scratch = int(time.time() // 3_600), HistoryFiles(directory / "scratch")
    started_s = time.process_time()
    minute_bytes = record_hour(scratch, snapshot, samples, 1)
    cpu_s = time.process_time() - started_s
    tracemalloc.start()
    record_hour(HistoryFiles(directory / "traced"), snapshot, samples, 1)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    files, data = HistoryFiles(directory / "history"), scratch.read_block(BlockId(1, ALL_MINUTES))
    for hour in range(now_hour - HOURS_MAX + 1, now_hour + 1):
        files.add_block(BlockId(hour, ALL_MINUTES), data, now_hour)
    return {
        "percent_of_a_core": round(100 * cpu_s / 3_600, 3),
        "peak_memory_mib": round(peak_bytes / MIB, 2),
        "minute_file_kib": round(minute_bytes / 1024, 1),
        "eight_days_mib": round(len(files.list_blocks()) * len(data) / MIB, 1),
    }


async def time_query(client, days, *subject, **options):
    """Return the median seconds of a call, and those of the CPU for both of its ends."""
    turns, since_s = [], time.time() - days * DAY_S
    for _ in range(REPEATS):
        started = time.monotonic(), time.process_time()
        response = await client.get_metrics(*subject, since_unix_s=since_s, **options)
        turns.append((time.monotonic() - started[0], time.process_time() - started[1]))
    assert response.total.series or response.parts
    wall_s, cpu_s = (round(statistics.median(column), 3) for column in zip(*turns, strict=True))
    return {"s": wall_s, "cpu_s": cpu_s, "parts": len(response.parts), "step_s": response.step_s}


@contextlib.contextmanager
def open_dashboard(address):
    """Yield a page of `dray web` that has logged in, and the id of that process."""
    environment = {**os.environ, "DRAY_HOST": str(address), "PYTHONUNBUFFERED": "1"}
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen([*DRAY, "web"], env=environment, text=True, **pipes) as web:
        try:
            link = next(m[0] for line in web.stdout if (m := re.search(r"http\S+#login\S+", line)))
            with chromium() as browser, open_page(browser, link) as page:
                page.locator(".identity").wait_for()
                yield page, web.pid
        finally:
            web.terminate()


def read_cpu_s(pid):
    """Return the CPU time of a process."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def time_page(address, path):
    """Return the median seconds until a page has drawn its graphs, and each program's CPU time.

    The CPU times are for a busy machine; they overlap, so an idle one waits less than their sum.
    """
    turns = []
    with open_dashboard(address) as (page, pid):
        devtools = page.context.new_cdp_session(page)
        for _ in range(REPEATS):
            page.goto("about:blank")
            devtools.send("Performance.enable", {"timeDomain": "threadTicks"})
            before = time.monotonic(), time.process_time(), read_cpu_s(pid)
            page.goto(path)
            page.locator(".plot path.values").first.wait_for(state="attached")
            after = time.monotonic(), time.process_time(), read_cpu_s(pid)
            metrics = devtools.send("Performance.getMetrics")["metrics"]
            page_s = next(item["value"] for item in metrics if item["name"] == "TaskDuration")
            devtools.send("Performance.disable")
            turns.append((*map(sub, after, before, strict=True), page_s))
    medians = (round(statistics.median(column), 3) for column in zip(*turns, strict=True))
    return dict(zip(("s", "scheduler_cpu_s", "web_cpu_s", "page_cpu_s"), medians, strict=True))


async def measure(directory, count):
    """Return all figures."""
    with mock.patch.object(ApiScheduler, "directory", directory):
        async with cluster() as made, made.client() as client:
            names, tasks = await deploy(made, count)
            samples, snapshot = list_samples(made, names, tasks), made.first.mirror.snapshot
            pages = {"points_max": 240, "with_parts": True}
            recording = measure_recording(directory, snapshot, samples)
            made.lead()
            page = made.first.address, "/projects?project=shop&last=168h"
            return {
                "recording": recording,
                "page of the project's week": await asyncio.to_thread(time_page, *page),
                "week of the project": await time_query(client, 7, "shop", **pages),
                "week of a service": await time_query(client, 7, "shop", names[0], **pages),
                "week of the cluster": await time_query(client, 7, **pages),
                "four hours of the project": await time_query(client, 1 / 6, "shop", **pages),
                "four days of a service": await time_query(client, 4, "shop", names[0], **pages),
            }


def main() -> None:
    """Measure, and print the result."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--services", type=int, default=200, help="services of the project")
    count, provenance = parser.parse_args().services, about("metric_history")
    with tempfile.TemporaryDirectory() as name, contextlib.redirect_stdout(sys.stderr):
        figures = asyncio.run(measure(Path(name), count))
    print(json.dumps({**provenance, "services": count, **figures}, indent=2))


if __name__ == "__main__":
    main()
