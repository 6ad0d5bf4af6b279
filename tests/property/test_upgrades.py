"""Whatever fails during an upgrade, it restarts only what is safe, and a second attempt ends it."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from dray.cluster.upgrade_rules import parse_release
from dray.cluster.upgrades import UpgradeStep
from dray.views import UpgradePhase
from tests.unit.scheduler.features.upgrades.simulated_cluster import NEW, Model


def disturb(model, rng):
    """Change the leader, or let a node or an etcd member come, go or break."""
    name, member = rng.choice(sorted(model.nodes)), rng.choice(sorted(model.etcd))
    match rng.randrange(40):
        case 0:
            model.leader, model.waited_s = member, 0.0
        case 1:
            model.absent.add(name)
        case 2:
            model.etcd[member] = replace(model.etcd[member], is_healthy=False)
        case 3 if rng.random() < 0.1:
            model.broken.add((name, rng.choice(list(UpgradeStep))))
        case 4 | 5 | 6 | 7:
            heal(model)


def heal(model):
    """Bring back all nodes and members."""
    model.absent.clear()
    model.etcd = {name: replace(member, is_healthy=True) for name, member in model.etcd.items()}


def check_restarts(model, orders):
    """Check the nodes that restart after a tick."""
    restarting = [
        node
        for node in model.nodes.values()
        if node.report.is_running and node.report.order.step is not UpgradeStep.STAGE
    ]
    if restarting and any(order.step is not UpgradeStep.STAGE for order in orders.values()):
        assert model.upgrade.extends_leases
        assert model.upgrade.has_extended_leases
        workers = sum(not node.is_manager for node in model.nodes.values())
        has_manager = any(node.is_manager for node in restarting)
        assert len(restarting) <= (1 if has_manager else math.ceil(workers / 10))
        assert has_manager or all(model.nodes[name].version == NEW for name in model.etcd)
    assert sum(model.nodes[name].is_manager for name in orders) <= 1 or not all(
        order.step is UpgradeStep.STAGE for order in orders.values()
    )
    minors = [parse_release(member.version)[1] for member in model.etcd.values()]
    assert max(minors) - min(minors) <= 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_an_upgrade_under_random_faults_restarts_safely_and_completes_on_retry(seed):
    """One manager at a time, only in a healthy cluster, and etcd never skips a version."""
    rng = random.Random(seed)
    etcd = rng.choice(("3.4.23", "3.5.16", "3.6.1"))
    model = Model(rng.choice((1, 3, 5)), rng.randrange(14), etcd).start()
    for _ in range(200):
        disturb(model, rng)
        before, problem = model.upgrade, model.facts.find_health_problem()
        slow = {name for name in sorted(model.nodes) if rng.random() < 0.3}
        check_restarts(model, model.tick(slow=slow))
        if before.is_running and model.upgrade.switching and not before.switching:
            assert not problem
    heal(model)
    model.broken.clear()
    for _ in range(2):  # the first attempt may have a failure that it has yet to see
        model.start()
        while model.upgrade.is_running:
            check_restarts(model, model.tick())
    assert model.upgrade.phase is UpgradePhase.DONE
    assert model.list_versions() == {NEW}
    assert {member.version for member in model.etcd.values()} == {"3.6.9"}
