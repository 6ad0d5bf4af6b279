"""Runs one seed: sets up the shop, operates it, lets it recover, and checks the history."""

from __future__ import annotations

import contextlib
import itertools
import json
import re
import sys
import threading
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final

from benchmarks.soak import checker, history, images
from benchmarks.soak.clients import CLIENTS, DOMAIN
from benchmarks.soak.cluster import Cluster, create_cluster
from benchmarks.soak.existing_data import create_existing_data
from benchmarks.soak.history import Failover, Kind, Poll, Recorder, Run
from benchmarks.soak.journal import running_journal
from benchmarks.soak.observer import Observer
from benchmarks.soak.operations import Operator
from benchmarks.soak.plan import Step, list_reachable, plan_lanes
from benchmarks.soak.report_collection import ReasonCollector, fetch_report
from benchmarks.soak.timeline import REPLICAS, REPORT_DELAY_S, Timeline
from benchmarks.soak.volume_inspection import list_volumes
from dray.units import parse_duration
from tests.lab.errors import LabError
from tests.lab.process import spawn
from tests.lab.releases import CHECKOUT
from tests.lab.wait import wait_for

HISTORY: Final = "history.jsonl"
RECOVERY_TIMEOUT_S: Final = 120.0
REPORT_INTERVAL_S: Final = 2.0
EVENTS_ATTEMPTS_MAX: Final = 3
FAILOVER_EVENT: Final = re.compile(r"failed over from (\S+) to \S+; at most (\S+) of writes")


def run_seed(
    seed: int,
    minutes: float,
    directory: Path,
    kinds: Collection[Kind] = tuple(Kind),
    *,
    is_relayed: bool = False,
    frequent: Collection[Kind] = (),
    older: Path | None = None,
) -> dict[str, Any]:
    """Run a seed, and return the checker's verdict. The history and logs go to an empty directory.

    With `is_relayed`, a firewall blocks direct transfers between nodes. With `older`, a manager
    and a worker run that checkout. Odd seeds leave failover and replication at their defaults.

    Raises:
        LabError: The cluster or the shop could not be set up, or the lab failed.
    """
    directory.mkdir(parents=True, exist_ok=True)
    recorder = Recorder(directory.resolve() / HISTORY)
    _log(f"seed {seed}: creating the cluster")
    has_own_disks = Kind.FILL_DISK in {*frequent, *list_reachable(seed, kinds, minutes * 60)}
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(
            create_cluster(
                directory, has_own_disks=has_own_disks, is_relayed=is_relayed, older=older
            )
        )
        cluster.uses_defaults = seed % 2 == 1
        cluster.write_compose_file()
        observer = Observer(cluster.hosts, recorder)
        stack.enter_context(observer.running())
        stack.callback(_save_state, cluster, directory)
        operator = Operator(cluster, observer, recorder)
        _log("deploying the shop")
        cluster.require("ingress", "enable", "--image", images.CADDY, "-d")
        create_existing_data(cluster, recorder, seed)
        operator.install()
        if older is None:  # an older leader starts a second writer
            stack.enter_context(running_journal(cluster))
        stack.enter_context(_running_clients(cluster, recorder, seed))
        reports = stack.enter_context(contextlib.ExitStack())
        reports.enter_context(_polling_reports(cluster, recorder))
        _log(f"https://{DOMAIN} is up")
        start = time.time()
        try:
            _operate(cluster, operator, plan_lanes(seed, kinds, frequent), minutes * 60)
            if not operator.is_deployed:  # as a user would, now that the faults are over
                operator.perform(Step(0.0, Kind.DEPLOY, seed))
            _log("waiting for recovery")
            recorder.add(_await_recovery(cluster, recorder, start))
            _record_failovers(cluster, recorder)
            operator.collect_set_aside()  # of a revert that finished late
        except KeyboardInterrupt:
            cluster.interrupted.set()
            recorder.add(_frame(cluster, start, time.time()))  # so that it can be rechecked
            raise
        reports.close()
        records = history.load(recorder.path)
    return {"seed": seed, **checker.summarize(records)}


def _log(message: str) -> None:
    print(f"{time.strftime('%H:%M:%S')} {message}", file=sys.stderr, flush=True)


def _operate(
    cluster: Cluster, operator: Operator, lanes: dict[str, Iterator[Step]], duration_s: float
) -> None:
    """Run the lanes side by side. Operations that have begun when the time is over finish."""
    over = threading.Event()

    def run_lane(steps: Iterator[Step]) -> None:
        try:
            for step in steps:
                if over.wait(step.pause_s):
                    return
                if done := operator.perform(step):
                    words = " ".join(filter(None, (done.kind, done.host, done.detail)))
                    _log(f"{words}: took {done.end - done.start:.0f} s")
        finally:
            over.set()

    with ThreadPoolExecutor(len(lanes)) as pool:
        futures = [pool.submit(run_lane, steps) for steps in lanes.values()]
        try:
            over.wait(duration_s)
            over.set()
            for future in futures:
                future.result()
        except BaseException:
            over.set()
            cluster.interrupted.set()
            raise


def _frame(cluster: Cluster, start: float, healed: float) -> Run:
    """Return the frame of a run that ends now."""
    hosts, managers = ([host.name for host in group] for group in (cluster.hosts, cluster.managers))
    older = [host.name for host in cluster.older_hosts]
    clients = list(CLIENTS)
    return Run(start, healed, time.time(), hosts, managers, clients, cluster.failover_wait_s, older)


def _await_recovery(cluster: Cluster, recorder: Recorder, start: float) -> Run:
    healed = time.time()
    time.sleep(REPORT_DELAY_S)  # the last command is compared with what follows it
    while True:
        for key, volume in list_volumes(cluster).items():
            recorder.add(Poll(time.time(), key, volume["operation"]))
        run = _frame(cluster, start, healed)
        problems = list(checker.check_recovery(Timeline(history.load(recorder.path)), run))
        if not problems or run.end - healed > RECOVERY_TIMEOUT_S:
            return run
        time.sleep(3)


def _record_failovers(cluster: Cluster, recorder: Recorder) -> None:
    events = cluster.dray("events", "--tail", "1000").stdout
    for host, loss in FAILOVER_EVENT.findall(events):
        recorder.add(Failover(host, parse_duration(loss)))


@contextlib.contextmanager
def _running_clients(cluster: Cluster, recorder: Recorder, seed: int) -> Iterator[None]:
    """Wait until every host serves the page over HTTPS, then run the clients."""
    ca_file = cluster.home / "ca.pem"

    def is_served(address: str) -> bool:
        flags = ("--cacert", str(ca_file), "--resolve", f"{DOMAIN}:443:{address}", "--noproxy", "*")
        command = ["curl", "-fsm5", *flags, f"https://{DOMAIN}/"]
        return not cluster.lab.switch_exec(command, check=False).returncode

    ca_file.write_text(cluster.require("ingress", "root-cert"))
    addresses = {host.name: host.address for host in cluster.hosts}
    wait_for(
        lambda: all(map(is_served, addresses.values())),
        f"every host serves https://{DOMAIN}",
        deadline_s=90,
        poll_s=1,
    )
    arguments = (recorder.path, ca_file, str(seed), json.dumps(addresses))
    command = [sys.executable, "-m", "benchmarks.soak.clients", *arguments]
    process = spawn(command, cluster.lab.switch_place(), cwd=CHECKOUT)
    try:
        yield
        if not process.is_running:
            raise LabError(f"the clients exited with {process.returncode}")
    finally:
        process.end()


@contextlib.contextmanager
def _polling_reports(cluster: Cluster, recorder: Recorder) -> Iterator[None]:
    """Record `ps`, `status`, `explain` and the reasons of stops, until the end of the block."""
    stopping = threading.Event()
    reasons = ReasonCollector(cluster, recorder)

    def poll() -> None:
        for service in itertools.cycle([name for other in REPLICAS for name in (other, "worker")]):
            for command in ("ps", "status", "explain"):
                if stopping.wait(REPORT_INTERVAL_S):
                    return
                recorder.add(fetch_report(cluster, command, service))
            if service == "worker":
                reasons.collect_task_records()
            else:
                reasons.collect_events()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(poll)
        try:
            yield
        finally:
            stopping.set()
        future.result()
    reasons.collect_task_records()
    for _ in range(EVENTS_ATTEMPTS_MAX):
        if reasons.collect_events():
            break


def _save_state(cluster: Cluster, directory: Path) -> None:
    """Save dray's own view for whoever investigates a failure. The checker does not read it."""
    cluster.interrupted.clear()
    with (directory / "state.txt").open("w") as file:
        for command in ("events --tail 1000", "ps -a", "node ls"):
            result = cluster.dray(*command.split())
            file.write(f"$ dray {command}\n{result.stdout}{result.stderr}\n")
