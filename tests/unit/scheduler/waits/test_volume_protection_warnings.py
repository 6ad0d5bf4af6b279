"""A deployment says when its volumes lack the protection that its file asks for."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import Mount, MountKind, ProjectSpec, VolumeSpec
from dray.scheduler.features.waits.protection import (
    STALE_PROBLEM_S,
    VERDICT_TIMEOUT_S,
    check_protection,
)
from dray.views import Replica, ReplicatedVolume
from tests.support.builders import a_container, a_service

PROTECTED = ReplicatedVolume("shop", "data", "shop_data", "n1", 2, (Replica("n2", 1.0),))
BROKEN = replace(PROTECTED, replicas=(), problem="it was not converted: n1 lacks btrfs-progs")


class ScriptedClient:
    """A cluster and its clock. It lists each state once, and then repeats the last one."""

    def __init__(self, *states):
        self.states, self.now_s = list(states), 0.0

    def monotonic_s(self):
        """Return the time."""
        return self.now_s

    async def sleep(self, duration_s):
        """Let time pass."""
        self.now_s += duration_s

    async def list_volumes(self):
        """Return or raise the next state."""
        state = self.states.pop(0) if len(self.states) > 1 else self.states[0]
        if isinstance(state, Exception):
            raise state
        return (state,) if state else ()

    async def check(self, copies=2, replicas=1, wait=True):
        """Return the warnings about a project with one volume."""
        container = replace(a_container(), mounts=(Mount(MountKind.VOLUME, "data", "/data"),))
        project = ProjectSpec(
            "shop",
            services=(a_service("db", replicas=replicas, container=container),),
            volumes=(VolumeSpec("data", "shop_data", copies=copies),),
        )
        return await check_protection(self.list_volumes, project, self, wait=wait)


@pytest.mark.parametrize("options", [{"copies": 1}, {"replicas": 0}])
async def test_the_cluster_is_not_asked_without_a_replicated_volume_in_use(options) -> None:
    """So most deployments take no longer."""
    assert await ScriptedClient(AssertionError("asked")).check(**options) == []


@pytest.mark.parametrize("states", [(PROTECTED,), (None, PROTECTED), (BROKEN, PROTECTED)])
async def test_the_wait_ends_as_soon_as_the_volume_is_protected(states) -> None:
    """A problem that the deployment has fixed is not repeated."""
    cluster = ScriptedClient(*states)
    assert await cluster.check() == []
    assert cluster.now_s < 1.0


@pytest.mark.parametrize(
    ("state", "cause", "waited_s"),
    [
        (BROKEN, "lacks btrfs-progs", STALE_PROBLEM_S),
        (None, "no replica yet", VERDICT_TIMEOUT_S),
        (replace(PROTECTED, replicas=(Replica("n2", None),)), "transfer to n2", VERDICT_TIMEOUT_S),
        (replace(PROTECTED, copies=3, activity="converting"), "2 of 3", VERDICT_TIMEOUT_S),
        (replace(PROTECTED, failover_obstacle="n2 is paused"), "n2 is paused", VERDICT_TIMEOUT_S),
        (replace(PROTECTED, needs_third_node=True), "needs a third node", 0.0),
    ],
)
async def test_an_unprotected_volume_warns_with_the_cause_after_a_bounded_wait(
    state, cause, waited_s
) -> None:
    """After a limited wait, or at once for a deployment that does not wait."""
    cluster = ScriptedClient(state)
    (warning,) = await cluster.check(wait=False)
    assert (cause in warning, cluster.now_s) == (True, 0.0)
    assert (await cluster.check(), cluster.now_s) == ([warning], waited_s)
