"""Times planning rounds at 500 nodes, beside those of another checkout.

    python -m benchmarks.scheduler.placement.round_time [--count] [OTHER_CHECKOUT]

1,000 services in 100 projects have 10,000 tasks, and half of them have one replica. The other
checkout needs its `.venv`; the two take turns. `--count` counts thousands of function calls
instead of milliseconds, for a machine whose times are noisy.
"""

from __future__ import annotations

import argparse
import cProfile
import gc
import json
import os
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from statistics import median

from dray.model import (
    AttemptReport,
    AttemptState,
    NodeCapacity,
    NodeCondition,
    ResourceReservations,
)
from dray.scheduler.planning.reconcile import NodeObservation, ObservedState, PlanScope, TaskIndex
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from dray.scheduler.planning.round.transactions import step_batches
from tests.support.builders import (
    EPOCH,
    CountingIds,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    an_info,
    node_id,
)

NODE_COUNT, SERVICE_COUNT, TURNS, MIB = 500, 1_000, 5, 1024**2


def build_cluster(reserved):
    """Return a running cluster, in which a project's worth of services has no tasks yet."""
    specs = [
        a_service(f"s{n}", replicas=(1, 19)[n % 2], reservations=reserved)
        for n in range(SERVICE_COUNT + 10)
    ]
    records = [replace(a_record(spec), project=f"p{n // 10}") for n, spec in enumerate(specs)]
    slots = [
        replace(a_slot(n + 1), project=record.project, service=record.spec.name)
        for record in records[:SERVICE_COUNT]
        for n in range(record.spec.mode.replicas)
    ]
    tasks = [a_task(10**6 + n, slot) for n, slot in enumerate(slots)]
    snapshot = a_snapshot(records, {n + 1: tasks[n::NODE_COUNT] for n in range(NODE_COUNT)})
    if hasattr(snapshot, "usage"):  # the other checkout may be older
        from dray.scheduler.store.core.usage_records import DailyPeak, UsageRecord

        keys = enumerate(list(snapshot.services)[:SERVICE_COUNT])
        usage = {
            key: UsageRecord((DailyPeak(0, 50, 50 * MIB + n * 200_000),) * 8, 60) for n, key in keys
        }
        snapshot = replace(snapshot, usage=usage)
    capacity = NodeCapacity(16_000, 32_768 * MIB)
    infos = (replace(an_info(n + 1), capacity=capacity) for n in range(NODE_COUNT))
    nodes = {info.node_id: NodeObservation(NodeCondition.READY, 0, info) for info in infos}
    attempts = {t.task_id: AttemptReport(t.task_id, 1, AttemptState.RUNNING) for t in tasks}
    return snapshot, ObservedState(nodes, attempts)


def time_round(snapshot, observed, services, before=None, *, counts_calls=False):
    """Return a round's CPU time in ms; without the reports from before, it is a leader's first."""
    columns, scope = ClusterViewBuilder(), PlanScope(TaskIndex(snapshot), frozenset(services))
    if before:
        columns.current_view(snapshot, before)
    gc.collect()
    profile = cProfile.Profile()
    if counts_calls:
        profile.enable()
    start_s = time.process_time()
    planned = plan_round(
        snapshot, observed, columns, epoch=EPOCH, now_unix_s=1_000, ids=CountingIds(), scope=scope
    )
    assert list(step_batches(snapshot, planned.steps, EPOCH))
    if counts_calls:
        profile.disable()
        return sum(entry.callcount for entry in profile.getstats()) / 1000
    return 1000 * (time.process_time() - start_s)


def measure(counts_calls):
    """Return the time of each kind of round."""
    gc.disable()
    times = {}
    for name, reserved in (
        ("unreserved", None),
        ("reserved", ResourceReservations(100, 300 * MIB)),
    ):
        snapshot, observed = build_cluster(reserved)
        down = replace(observed.nodes[node_id(1)], condition=NodeCondition.DOWN)
        lost = replace(observed, nodes={**observed.nodes, node_id(1): down})
        projects = {task.slot.project for task in snapshot.assignments[node_id(1)].tasks}
        keys = list(snapshot.services)
        affected = [key for key in keys if key.project in projects]  # as the leader plans them
        time_round(snapshot, observed, keys[-1:])  # imports numpy
        rounds = {
            "deploy all": (replace(snapshot, assignments={}), observed, keys, observed),
            "deploy a project": (snapshot, observed, keys[-10:], observed),
            "failover": (snapshot, lost, affected, observed),
            "new leader": (snapshot, lost, keys),
        }
        times |= {
            f"{kind}, {name}": time_round(*inputs, counts_calls=counts_calls)
            for kind, inputs in rounds.items()
        }
    return times


def run_in(checkout, flags):
    """Run this file with a checkout's code."""
    command = [checkout / ".venv/bin/python", "-P", Path(__file__).resolve(), *flags]
    environment = {**os.environ, "PYTHONPATH": str(checkout)}
    return json.loads(
        subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True).stdout
    )


def main():
    """Print the times, or their medians and ratios."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", nargs="?", type=Path)
    parser.add_argument("--count", action="store_true")
    arguments = parser.parse_args()
    if arguments.checkout is None:
        print(json.dumps(measure(arguments.count)))
        return
    flags, unit, turn_count = (["--count"], "k", 1) if arguments.count else ([], "ms", TURNS)
    checkouts = Path.cwd(), arguments.checkout.resolve()
    turns = [[run_in(checkout, flags) for checkout in checkouts] for _ in range(turn_count)]
    for name in turns[0][0]:
        own, other = (median(turn[side][name] for turn in turns) for side in (0, 1))
        print(f"{name:30} {own:8.1f} {unit} {other:8.1f} {unit} {own / other:5.2f} x")


if __name__ == "__main__":
    main()
