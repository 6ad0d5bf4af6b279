"""Compares predicted risks with power cuts in a simulated cluster.

The oracle counts the containers that simulated nodes run once the real control plane has reacted.
It takes sets, zones and managers from the draw, and uses no code of the prediction.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial

from dray.api.v1 import node_pb2
from dray.model import (
    Affinity,
    AffinityTarget,
    Availability,
    ConstraintOp,
    Mount,
    MountKind,
    NodeRecord,
    Placement,
    PlacementConstraint,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    VolumeLoss,
)
from dray.names import RandomIds
from dray.scheduler.features.risks.core.facts import Facts, Managers
from dray.scheduler.features.risks.core.losses import Baseline
from dray.scheduler.features.risks.core.prediction import list_failure_domains, predict_risks
from dray.scheduler.features.risks.core.rehearsal import run_steps
from dray.scheduler.planning.reconcile.inputs.planning_context import PlanningContext
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import decode_as, encode
from dray.scheduler.store.interface import Put
from tests.simulation.scheduler.node import SimNode
from tests.simulation.scheduler.virtual_time_loop import UNIX_AT_START_S, run_virtual
from tests.simulation.scheduler.world import SchedulerWorld
from tests.support.builders import a_container, a_key, a_record, a_service, node_id, reserving

REACTION_S = 80  # an election, the wait for many lost nodes, and the grace of a lost volume
ZONE_REACTION_S = 210
_IN_ZONE_A = PlacementConstraint("node.labels.zone", ConstraintOp.EQUAL, "a")
_APART = Affinity(AffinityTarget.SERVICE, "web", anti=True, required=True)
_OPTIONS = {
    "web": {},
    "api": {},
    "db": {},
    "cache": {"dray": ServiceExtensions(volume_loss=VolumeLoss.ACCEPT)},
    "one": {"dray": ServiceExtensions(singleton=True)},
    "urgent": {"dray": ServiceExtensions(priority=5, preempt=True)},
    "patient": {"dray": ServiceExtensions(failover_delay_s=20.0)},
    "shy": {"dray": ServiceExtensions(affinities=(_APART,))},
    "zoned": {"placement": Placement((_IN_ZONE_A,))},
    "spread": {"placement": Placement(replicas_per_node_max=1)},
    "all": {"mode": ServiceMode(ServiceModeKind.GLOBAL, 0)},
}


class _Node(SimNode):
    def _say_all(self):
        super()._say_all()
        self._say(volumes=node_pb2.VolumeReport(is_complete=True))  # so that one may start empty


class LossWorld(SchedulerWorld):
    """A random cluster whose first nodes are its managers."""

    def __init__(self, seed, loop):
        super().__init__(seed, loop)
        self.draw = draw = random.Random(f"losses {seed}")
        self.nodes = {number: _Node(number, self) for number in range(1, draw.randint(3, 6) + 1)}
        zones = draw.choice(("a", "a", "ab", "abc"))
        self.zones = {number: draw.choice(zones) for number in self.nodes}
        self.members = [f"member{n}" for n in range(draw.choice((0, 2, 3, 3, 5)))]

    async def deploy(self):
        """Start the cluster; in some, a node is drained or a worker is off."""
        self.begin()
        await asyncio.sleep(6)
        for number, zone in self.zones.items():
            item = self.data.item(keys.node_key(node_id(number)))
            record = replace(decode_as(item, NodeRecord), labels=(("zone", zone),))
            self._write(Put(item.key, encode(record)))
        for name in (*self.members, *self.draw.sample(list(_OPTIONS), self.draw.randint(3, 8))):
            key, value = a_key(name), encode(a_record(self._draw_spec(name)))
            self._write(Put(keys.service_key(key), value), Put(keys.revision_key(key, 1), value))
        await asyncio.sleep(6)
        trouble, last = self.draw.random(), len(self.nodes)
        if trouble < 0.1:
            self.drain(last, Availability.DRAIN)
            await asyncio.sleep(20)
        elif trouble < 0.2 and last > len(self.schedulers):
            self.nodes[last].power_off()
            await asyncio.sleep(45)

    def _draw_spec(self, name):
        container = a_container("etcd:1" if name in self.members else f"{name}:1")
        if name in ("db", "cache", *self.members):
            container = replace(container, mounts=(Mount(MountKind.VOLUME, name, "/data"),))
        return a_service(
            name,
            replicas=1 if container.mounts or name == "one" else self.draw.randint(1, 3),
            container=container,
            reservations=reserving(cpus=self.draw.choice((0.1, 0.25, 0.5, 1, 1.5))),
            **_OPTIONS.get(name, {}),
        )

    def predict(self):
        """Return the risks, from what the leader knows."""
        service = next(scheduler.nodes for scheduler in self.schedulers if scheduler.is_leading)
        snapshot, observed = service._get_snapshot(), service.streams.observations.observed()
        ids = RandomIds(self.draw.getrandbits)
        context = PlanningContext(snapshot, observed, UNIX_AT_START_S + self.now_s(), ids)
        base = Baseline(context, list_failure_domains(snapshot))
        managers = tuple(node_id(n + 1) for n in range(len(self.schedulers)))
        base.facts = Facts(Managers(managers, len(managers), managers))
        run_steps(base.index_tasks())
        return run_steps(predict_risks(base))

    def count_running(self):
        """Count the running replicas of each service; "set" is 1 while it has a majority."""
        slots = {run.task.slot for node in self.nodes.values() for run in node.running()}
        counts = Counter(slot.service for slot in slots)
        counts["set"] = int(2 * sum(counts.pop(m, 0) for m in self.members) > len(self.members))
        counts["all"] = min(1, counts["all"])
        counts["leader"] = int(any(scheduler.is_leading for scheduler in self.schedulers))
        return +counts

    def cut_power(self, numbers):
        """Switch nodes off; the store stops with half of the managers."""
        for number in numbers:
            self.nodes[number].power_off()
            for scheduler in self.schedulers[number - 1 : number]:
                self.silence(scheduler)
                scheduler.kill()
        if 2 * sum(scheduler.is_alive for scheduler in self.schedulers) <= len(self.schedulers):
            for scheduler in self.schedulers:
                scheduler.way.is_cut = True


@dataclass
class Comparison:
    """The counts of one cluster, and each wrong prediction."""

    counts: Counter = field(default_factory=Counter)
    errors: list = field(default_factory=list)


async def _list_losses(seed, loop):
    world = LossWorld(seed, loop)
    zones = {f"zone {z}": [n for n in world.nodes if world.zones[n] == z] for z in "abc"}
    return {f"n{number}": [number] for number in world.nodes} | {
        name: numbers for name, numbers in zones.items() if 1 < len(numbers) < len(world.nodes)
    }


async def _lose(seed, numbers, loop):
    world = LossWorld(seed, loop)
    await world.deploy()
    risks, before = world.predict(), world.count_running()
    world.cut_power(numbers)
    zone = [node for n, node in world.nodes.items() if world.zones[n] == world.zones[numbers[0]]]
    is_zone_lost = len(zone) > 1 and not any(node.has_power for node in zone)
    for second in range(ZONE_REACTION_S if is_zone_lost else REACTION_S):
        await asyncio.sleep(1)
        world.data.expire_leases()
        has_store = any(item.is_alive and not item.way.is_cut for item in world.schedulers)
        if second > 15 and (not has_store or world.count_running() >= before):  # outlasts a lease
            break
    after = world.count_running()
    world.end()
    return risks, before, after, world.broken


def compare_losses(seed):
    """Lose each node and each zone of a seed's cluster, each time in a new run of it."""
    result = Comparison()
    for name, numbers in run_virtual(partial(_list_losses, seed)).items():
        risks, before, after, broken = run_virtual(partial(_lose, seed, numbers))
        result.counts["broken runs"] += bool(broken)
        result.errors += [f"broken run: {text}, seed {seed}" for text in broken[:1]]
        predicted = {
            "set" if risk.kind == "set" else (*risk.services, "leader")[0]: risk.severity
            for risk in risks
            if risk.if_lost == name and risk.severity in ("outage", "degraded")
        }
        scope = "zone" if len(numbers) > 1 else "node"
        result.counts[f"{scope} losses"] += 1
        for subject, count in before.items():
            is_down, is_alarm = not after[subject], predicted.get(subject) == "outage"
            is_short = 0 < after[subject] < count
            outcomes = {
                "outages": is_down,
                "alarms": is_alarm,
                "shortfalls": is_short,
                "missed outages": is_down and not is_alarm,
                "false alarms": is_alarm and not is_down,
                "missed shortfalls": is_short and subject not in predicted,
            }
            for outcome, has_happened in outcomes.items():
                result.counts[f"{scope} {outcome}"] += has_happened
                if has_happened and " " in outcome:
                    result.errors.append(f"{outcome}: {subject} without {name}, seed {seed}")
    return result
