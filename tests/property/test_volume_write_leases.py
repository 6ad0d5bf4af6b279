"""Witnesses never allow a failover while the holder's lease is in force, whatever fails."""

from __future__ import annotations

import math
import random
from dataclasses import replace

import pytest

from dray.cluster.replication import HeldLeases, LeaseAssignment, WriteLease
from dray.node.fence.core import DurableState, LeaseKeeper

WITNESSES = ("a", "b", "c", "d")
SEEDS = 25
STEPS = 300
STEPS_AFTER_FAILOVER = 40


class Node:
    """A fence process with a slow disk and a drifting clock."""

    def __init__(self, node_id: str, rng: random.Random) -> None:
        self.node_id = node_id
        self.rate = rng.uniform(0.98, 1.02)
        self.now_s = rng.uniform(0, 100)
        self.disk = DurableState()
        self.writing: DurableState | None = None
        self.keeper = LeaseKeeper(node_id, self.disk, self.now_s)

    def advance_write(self) -> None:
        """Start a write, or complete it."""
        if self.writing is None:
            self.writing = self.keeper.find_unstored()
        else:
            self.disk, self.writing = self.writing, None
            self.keeper.mark_stored(self.disk)

    def restart(self, rng: random.Random) -> None:
        """Restart the process or the host; a write in progress may be lost."""
        self.disk, self.writing = rng.choice([self.disk, self.writing or self.disk]), None
        confirmations = self.keeper.confirmations
        if rng.random() < 0.5:
            self.now_s, confirmations = 0.0, None
        self.keeper = LeaseKeeper(self.node_id, self.disk, self.now_s, confirmations)


class Run:
    """A holder, its witnesses, a bad network, and a leader that always tries to revoke."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.nodes = {name: Node(name, self.rng) for name in ("holder", *WITNESSES)}
        self.holder = self.nodes["holder"]
        self.leases: list[WriteLease] = []
        self.revision = 0
        # Only a prompt leader, disk and network get close to the limit.
        self.delay_chance = self.rng.choice([0.0, 0.0, 0.5])
        self.is_acquired = False
        self.revoked: set[tuple[str, str]] = set()
        self.cut: set[str] = set()
        self.in_flight: list[tuple[str, bytes]] = []
        self.history: list[tuple[str, bytes]] = []

    def is_blocked(self) -> bool:
        """Return whether the leader may fail over."""
        return self.is_acquired and all(
            sum((name, lease.lease_id) not in self.revoked for name in lease.witnesses)
            < lease.quorum
            for lease in self.leases
        )

    def assign(self, node: Node) -> None:
        """Send a node its assignment, and note its report."""
        held = (HeldLeases("db", tuple(self.leases)),) if node is self.holder else ()
        witnessed = tuple(lease for lease in self.leases if node.node_id in lease.witnesses)
        to_revoke = tuple(lease.lease_id for lease in witnessed)
        assignment = LeaseAssignment(1, self.revision, held, witnessed, (), to_revoke)
        node.keeper.assign(assignment, node.now_s)
        for state in node.keeper.report(node.now_s):
            if state.is_revoked:
                self.revoked.add((node.node_id, state.lease_id))
            if state.is_acquired:
                ids = [lease.lease_id for lease in self.leases]
                acquired, *newer = self.leases[ids.index(state.lease_id) :]
                self.leases = [replace(acquired, is_acquired=True), *newer]
                self.is_acquired = True
                self.revision += 1

    def deliver(self) -> None:
        """Deliver, delay, lose and replay datagrams."""
        rng = self.rng
        datagrams, self.in_flight = self.in_flight, []
        self.history += datagrams
        if self.history and rng.random() < 0.1:
            datagrams.append(rng.choice(self.history))
        rng.shuffle(datagrams)
        for name, data in datagrams:
            if rng.random() < self.delay_chance:
                self.in_flight.append((name, data))
            elif name not in self.cut and rng.random() < 0.9:
                node = self.nodes[name]
                if (response := node.keeper.receive(data, node.now_s)) is not None:
                    witness = response[29:-32].decode()
                    self.in_flight.append((witness if node is self.holder else "holder", response))

    def step(self) -> None:
        """Let up to a second pass."""
        rng, elapsed_s = self.rng, self.rng.random()
        if not self.leases or (len(self.leases) < 3 and rng.random() < 0.01):
            witnesses = tuple(rng.sample(WITNESSES, rng.randint(1, 4)))
            self.leases.append(WriteLease(rng.randbytes(32), witnesses))
            self.revision += 1
        if rng.random() < 0.03:
            self.cut = set(rng.sample(list(self.nodes), rng.randint(0, 4)))
        for node in self.nodes.values():
            node.now_s += elapsed_s * node.rate
            for action in (self.assign, Node.advance_write, Node.advance_write, self.assign):
                if rng.random() >= self.delay_chance:
                    action(node)
            if rng.random() < 0.01:
                node.restart(rng)
        requests = self.holder.keeper.build_requests(rng.randbytes(16), self.holder.now_s)
        self.in_flight += [(request.witness, request.data) for request in requests]
        self.deliver()


@pytest.mark.slow
def test_no_failover_while_the_holder_may_write() -> None:
    """Once the revocations suffice, the lease has expired, and the holder never gets it back."""
    failovers = 0
    for seed in range(SEEDS):
        run = Run(seed)
        steps_left = STEPS
        while steps_left:
            steps_left -= 1
            run.step()
            if run.is_blocked():
                expires_at_s = run.holder.keeper.list_expiries().get("db", math.inf)
                assert expires_at_s < run.holder.now_s, f"seed {seed}"
                steps_left = min(steps_left, STEPS_AFTER_FAILOVER)
        failovers += run.is_blocked()
    assert failovers > SEEDS / 5
