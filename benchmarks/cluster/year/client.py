"""Runs jobs and checks the database from the workstation, which can reach the nodes.

`jobs COUNT` and `observe ADDRESS ROW` print JSON, and `watch` runs until it is killed. One process
runs many jobs through the client library, because starting `dray` costs more than the run itself.
"""

from __future__ import annotations

import asyncio
import json
import socket
import sys
from typing import Any, Final

import dray
from benchmarks.soak.clients import PostgresClient
from dray.client import Client
from dray.views import RunOptions, WatchKind

PROJECT: Final = "office"
# The services that run side by side, with their options and exit codes.
RUNS: Final = {
    "report": (RunOptions(), 0),
    "mail": (RunOptions(), 0),
    "broken": (RunOptions(), 3),
    "wiki": (RunOptions(command=("echo", "a one-off command")), 0),
}
RUN_TIMEOUT_S: Final = 180.0
POLL_INTERVAL_S: Final = 1.5


class Ledger(PostgresClient):
    """A session with the database that must last all year."""

    def __init__(self, connection: socket.socket) -> None:
        self.open(connection)
        self._exchange(b"Q", b"create table if not exists orders (id int primary key)\0")


async def run_job(client: Client, service: str) -> str:
    """Run a service once; return what went wrong, if anything."""
    options, expected = RUNS[service]
    try:
        async with asyncio.timeout(RUN_TIMEOUT_S):
            started = await client.run_service(PROJECT, service, options)
            while True:
                await asyncio.sleep(POLL_INTERVAL_S)
                jobs = (await client.list_jobs(PROJECT, [service])).jobs
                for run in (run for job in jobs for run in job.runs):
                    if run.number == started.number and run.exit_code is not None:
                        is_right = run.exit_code == expected
                        return "" if is_right else f"{started.run}: {run.exit_code} {run.reason}"
    except (dray.DrayError, TimeoutError) as error:
        return f"a run of {service}: {error!r}"


async def run_jobs(count: int) -> list[str]:
    """Run jobs, equally many of each service; return the outcome of each."""

    async def repeat(service: str) -> list[str]:
        return [await run_job(client, service) for _ in range(count // len(RUNS))]

    async with dray.connect_async() as client:
        return [text for texts in await asyncio.gather(*map(repeat, RUNS)) for text in texts]


def observe(address: str, row: int) -> dict[str, Any]:
    """Add a row to the database; return all rows, and what the cluster reports."""
    with socket.create_connection((address, Ledger.port), 30) as connection:
        ledger = Ledger(connection)
        ledger.write(row)
        rows = sorted(ledger.read())
    with dray.connect() as client:
        names = [node.record.name for node in client.list_nodes().nodes]
        return {
            "rows": rows,
            "members": {name: len(client.list_members(name).members) for name in names},
            "tasks": len(client.list_tasks(with_ended=True, with_history=True).tasks),
        }


def watch() -> None:
    """Keep a watch open, as a dashboard does."""
    kinds = [WatchKind.PROJECT, WatchKind.SERVICE, WatchKind.NODE]
    with dray.connect() as client:
        for _ in client.watch(kinds, is_patient=True, with_environment=False):
            pass


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["jobs", count]:
            print(json.dumps(asyncio.run(run_jobs(int(count)))))
        case ["observe", address, row]:
            print(json.dumps(observe(address, int(row))))
        case ["watch"]:
            watch()
        case _:
            sys.exit(__doc__)
