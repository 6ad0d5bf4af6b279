"""`dray cluster protect --wait` ends with "failover ready", or with what prevents that."""

from __future__ import annotations

import io
import math
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.storage.protection_wait import wait_until_protected
from dray.errors import Unavailable
from dray.views import DataProtection, GetProtectionResponse, Replica, ReplicatedVolume

DATA = DataProtection(
    "shop", "db", "shop_db", "n1", copies=2, volume_loss_max_s=60.0, needs_conversion=True
)
PLAIN = ReplicatedVolume("shop", "db", "shop_db", "n1", 2, is_plain=True)
SYNCED = replace(PLAIN, is_plain=False, replicas=(Replica("n2", 1.0),))
READY = replace(SYNCED, is_failover_armed=True)


class SteppingClock:
    """Time passes only in `sleep`."""

    now_s = 0.0

    def monotonic_s(self) -> float:
        """Return the time."""
        return self.now_s

    async def sleep(self, duration_s: float) -> None:
        """Let it pass."""
        self.now_s += duration_s


async def wait(states, data=(DATA,), converted_at_s=math.inf):
    """Return the status and both outputs, with one state for each second; the last one stays."""
    clock, out, err = SteppingClock(), io.StringIO(), io.StringIO()

    async def get_protection(_):
        if clock.now_s >= converted_at_s:
            return GetProtectionResponse(data=[replace(d, needs_conversion=False) for d in data])
        count = sum(bool(item.unaccepted_gaps) for item in data)
        return GetProtectionResponse(data=data, unprotected_count=count)

    async def list_volumes(_):
        state = states[min(int(clock.now_s), len(states) - 1)]
        if isinstance(state, Exception):
            raise state
        return SimpleNamespace(volumes=[state] if state else [])

    client = SimpleNamespace(get_protection=get_protection, list_replicated_volumes=list_volumes)
    context = SimpleNamespace(out=out, err=err, is_table=True, warn=err.write)
    status = await wait_until_protected(client, context, [], 100.0, clock)
    return status, out.getvalue(), err.getvalue()


async def test_the_wait_outlasts_a_leader_change_and_an_old_problem_while_the_copy_advances():
    """The problem of the last attempt stays until this one has succeeded."""
    copying = [replace(PLAIN, activity=f"copying, {n}%", problem="old") for n in range(40)]
    status, out, err = await wait([None, *copying, Unavailable("no leader"), SYNCED, READY])
    assert (status, out) == (ExitCode.CONVERGED, "shop/db: failover ready\n")
    assert err.count("\n") == 3


@pytest.mark.parametrize(
    ("state", "expected", "text"),
    [
        (replace(PLAIN, problem="n1 lacks btrfs"), ExitCode.REFUSED, "n1 lacks btrfs"),
        (replace(SYNCED, needs_third_node=True), ExitCode.REFUSED, "needs a third node"),
        (replace(SYNCED, failover_obstacle="no lease"), ExitCode.TIMED_OUT, "no lease"),
        (SYNCED, ExitCode.TIMED_OUT, "would not fail over"),
        (Unavailable("no leader"), ExitCode.TIMED_OUT, "not known"),
    ],
)
async def test_the_wait_fails_with_the_obstacle(state, expected, text):
    """A replica alone is no success where a failover was asked for."""
    status, out, _ = await wait([state])
    assert status == expected
    assert text in out


async def test_data_without_a_failover_or_a_replica_is_named_with_its_reason():
    """There is nothing to wait for; the scheduler says whether that is a failure."""
    manual = replace(DATA, volume_loss_max_s=0.0, gaps=("no failover: its file has `wait`",))
    path = DataProtection("shop", "/srv", "/srv", "n1", copies=1, gaps=("no replica: a path",))
    status, out, _ = await wait([SYNCED], (manual, path))
    assert status == ExitCode.CONVERGED
    assert out.splitlines() == [
        "shop//srv: no replica: a path",
        "shop/db: replicated; no failover: its file has `wait`",
    ]
    path = replace(path, unaccepted_gaps=("no replica: a path; accept it",))
    status, _, err = await wait([SYNCED], (manual, path))
    assert status == ExitCode.REFUSED
    assert err.endswith("\n  shop//srv: no replica: a path; accept it\n")


async def test_the_wait_covers_a_volume_that_gives_up_its_replicas():
    """Its services pause for that conversion too."""
    data = (replace(DATA, copies=1),)
    status, out, _ = await wait([READY], data, converted_at_s=30)
    assert (status, out) == (ExitCode.CONVERGED, "shop/db: it is a plain volume again\n")
    status, out, _ = await wait([READY], data)
    assert (status, "has not left" in out) == (ExitCode.TIMED_OUT, True)
