"""A host that shuts down waits for its replicas, but only for a limited time."""

from __future__ import annotations

import pytest

from dray.cluster.replication import ReplicaAction, ReplicaCommand, ReplicaVolume
from dray.model import VolumeSpec
from dray.node.volumes.pool.snapshots import IDLE_TIMEOUT_S, LastSnapshots

TIMEOUT_S = 30.0


class SteppedClock:
    """A clock that only its sleeps advance."""

    now_s = 0.0

    def monotonic_s(self):
        """Return the time."""
        return self.now_s

    async def sleep(self, duration_s):
        """Advance the time."""
        self.now_s += duration_s


def command(action, name, snapshot_id, parent_id=""):
    """Return a command for one volume."""
    volume = ReplicaVolume("shop", VolumeSpec(name, name))
    return ReplicaCommand(ReplicaAction[action], (volume,), snapshot_id, parent_id)


def run_round(last, name, snapshot_id, parent_id):
    """Observe the commands of a round."""
    for action in ("INSPECT", "SNAPSHOT", "SEND"):
        with last.observe(command(action, name, snapshot_id, parent_id)):
            pass


async def test_the_wait_ends_when_a_replica_confirms_a_snapshot_from_after_the_stop():
    """One that began earlier does not count, and neither does one that was only sent."""
    last = LastSnapshots(clock := SteppedClock())
    with last.observe(command("SNAPSHOT", "db", "early")):
        last.begin(["db", "files"])
    run_round(last, "db", "final", "early")
    run_round(last, "files", "final", "")
    run_round(last, "files", "proof", "final")
    assert await last.wait(TIMEOUT_S) == ["db"]
    run_round(last, "db", "proof", "final")
    before_s = clock.now_s
    assert await last.wait(TIMEOUT_S) == []
    assert clock.now_s == before_s


@pytest.mark.parametrize(("sent", "waited_s"), [("db", TIMEOUT_S), ("other", IDLE_TIMEOUT_S)])
async def test_the_wait_for_last_snapshots_times_out(sent, waited_s):
    """Soon if no round begins, as without a leader; later during a transfer."""
    last = LastSnapshots(clock := SteppedClock())
    with last.observe(command("SEND", sent, "early")):
        last.begin(["db"])
        assert await last.wait(TIMEOUT_S) == ["db"]
    assert clock.now_s == pytest.approx(waited_s, abs=0.2)
