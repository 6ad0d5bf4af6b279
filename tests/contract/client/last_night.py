"""A cluster that has had a slow release, a memory leak and a node's outage in the last ten hours.

The real recorder samples it on a virtual clock. To look at it with the command or the dashboard:

    python -m tests.contract.client.last_night
"""

from __future__ import annotations

import asyncio
import io
import tempfile
from bisect import bisect_left
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from dray.clock import SystemClock
from dray.cluster.node_messages import LoadedRoutes
from dray.model import (
    DURATIONS_S,
    Event,
    EventKind,
    EventLevel,
    IngressRoute,
    NodeCondition,
    NodeUsage,
    ServiceExtensions,
    TaskUsage,
)
from dray.scheduler.features.history.core.blocks import Block, BlockId, merge_blocks
from dray.scheduler.features.history.core.recorder import Recorder
from dray.scheduler.features.history.files import HistoryFiles
from dray.scheduler.state.core.interfaces import LeaderState
from dray.scheduler.state.core.traffic import RequestStats
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import NodeVerdict
from dray.scheduler.store.interface import Delete, Put
from tests.contract.client.rig import ApiScheduler, cluster, events, project_of, running, with_nodes
from tests.support.builders import a_key, a_service, a_slot, a_task, node_id

MIB = 1 << 20
URL = "https://shop.test"
# Minutes since the beginning of the night.
SLOW_RELEASE, FIXED_RELEASE = 70, 95
LEAK, KILL = 180, 360
OUTAGE, RECOVERY = 470, 500
NIGHT_MINUTES = 600
_SERVICES_BY_NODE = {1: ("web",), 2: ("web", "worker"), 3: ("db",)}


def count_requests(count, duration_s, errors=0):
    """Return requests that have all taken the same time."""
    bucket = bisect_left(DURATIONS_S, duration_s)
    return RequestStats(
        count, errors, tuple(count * (n == bucket) for n in range(len(DURATIONS_S)))
    )


def store_by_hour(directory, blocks):
    """Store minutes as the hours that they would have been merged into."""
    files = HistoryFiles(directory / "history")
    for hour in sorted({block_id.hour for block_id, _ in blocks}):
        parts = [Block(item, io.BytesIO(data)) for item, data in blocks if item.hour == hour]
        merged_id = BlockId(hour, sum(part.id.minutes for part in parts))
        files.add_block(merged_id, merge_blocks(parts), hour)


class Night:
    """Plays the night on a cluster of three nodes.

    Attributes:
        start_unix_s: When it has begun.
    """

    def __init__(self, made):
        self.made, self._events = made, []
        self.start_unix_s = 60 * (SystemClock().unix_s() // 60 - NIGHT_MINUTES)
        self._images = {"web": "web:1", "worker": "worker:1", "db": "db:1"}
        self._tasks = {}

    def get_time(self, minute):
        """Return the beginning of a minute of the night."""
        return self.start_unix_s + 60 * minute

    async def play(self, directory):
        """Let the night pass, and store its history in a scheduler's directory."""
        await with_nodes(self.made, len(_SERVICES_BY_NODE))
        recorder, blocks = Recorder(), []
        for minute in range(NIGHT_MINUTES + 1):
            self.made.clock.ahead_s = self.get_time(minute) + 1 - SystemClock().unix_s()
            await self._act(minute)
            sample = self.made.first.mirror.snapshot, *self._measure(minute)
            # The sample stands for the whole minute, which a leader samples twelve times.
            blocks.append(recorder.update(*sample, self.get_time(minute) + 30, 60.0))
        self.made.clock.ahead_s = 0.0
        await asyncio.to_thread(store_by_hour, directory, [block for block in blocks if block])

    async def _act(self, minute):
        made, now_s = self.made, self.get_time(minute) + 1
        releases = {0: "web:1", SLOW_RELEASE: "web:2", FIXED_RELEASE: "web:3", LEAK: "worker:2"}
        if image := releases.get(minute):
            await self._deploy(image)
        elif minute == KILL:
            text = "shop/worker.1 failed: it was killed: out of memory, the node was full"
            await self._add_event(now_s, EventKind.TASK, "shop/worker.1", text, "task failed")
        elif minute == OUTAGE:
            verdict = encode(NodeVerdict(node_id(3), now_s))
            await made.write(Put(keys.node_verdict_key(node_id(3)), verdict))
            await self._add_event(now_s, EventKind.NODE, "node n3", "node n3 is down", "node down")
        elif minute == RECOVERY:
            await made.write(Delete(keys.node_verdict_key(node_id(3))))

    async def _deploy(self, image):
        made, routed = self.made, ServiceExtensions(ingress=(IngressRoute("shop.test", 80),))
        self._images[image.partition(":")[0]] = image
        services = [
            a_service(name, image=image, replicas=2, dray=routed)
            if name == "web"
            else a_service(name, image=image)
            for name, image in sorted(self._images.items())
        ]
        async with made.client(made.first) as client:
            await client.apply_project(project_of(*services))
        await made.write()
        records = made.first.mirror.snapshot.services
        self._tasks = {
            node: [
                a_task(
                    10 * node + number,
                    a_slot(node if name == "web" else 1, name),
                    revision=records[a_key(name)].revision,
                )
                for number, name in enumerate(names)
            ]
            for node, names in _SERVICES_BY_NODE.items()
        }
        await made.assign(self._tasks)
        made.report(*(running(task) for tasks in self._tasks.values() for task in tasks))
        made.lead()

    async def _add_event(self, now_s, kind, subject, text, reason):
        number = len(self._events) + 1
        self._events.append(Event(number, now_s, kind, EventLevel.WARNING, subject, text, reason))
        await self.made.write(events(*self._events))

    def _measure(self, minute):
        is_slow, is_down = SLOW_RELEASE <= minute < FIXED_RELEASE, OUTAGE <= minute < RECOVERY
        leaked_mib = 4 * max(0, minute - (KILL if minute >= KILL else LEAK))
        cpu_millis = {"web": 900 if is_slow else 80 + minute % 7, "worker": 30, "db": 120}
        memory_mib = {"web": 150, "worker": 100 + leaked_mib, "db": 400}
        nodes, usage = {}, {}
        for number, tasks in self._tasks.items():
            used = [
                TaskUsage(task.task_id, cpu_millis[name], memory_mib[name] * MIB, minute * MIB)
                for task in tasks
                for name in [task.slot.service]
            ]
            usage |= {item.task_id: item for item in used}
            nodes[node_id(number)] = replace(
                self.made.observed.nodes[node_id(number)],
                condition=NodeCondition.DOWN if is_down and number == 3 else NodeCondition.READY,
                usage=NodeUsage(
                    40 + sum(item.cpu_millis for item in used),
                    500 * MIB + sum(item.memory_bytes for item in used),
                    (9_000 + minute) * MIB,
                ),
                routes={a_key(): LoadedRoutes(a_key())},
            )
        requests = count_requests(600 + minute % 11, 0.7 if is_slow else 0.15, 450 * is_down)
        state = LeaderState(replace(self.made.observed, nodes=nodes), usage)
        return state, {(a_key(), URL): requests}


@asynccontextmanager
async def last_night(directory):
    """Yield the `Night` that a cluster has had; its scheduler keeps the history in a directory."""
    with mock.patch.object(ApiScheduler, "directory", directory):
        async with cluster() as made:
            night = Night(made)
            await night.play(directory)
            yield night


async def _serve(directory):
    async with last_night(directory) as night:
        host = f"DRAY_HOST={night.made.first.address}"
        print(f"{host} dray metrics --since 10h\n{host} dray web\nCtrl-C ends it", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        asyncio.run(_serve(Path(name)))
