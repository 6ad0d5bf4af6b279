"""Decides how a change of the network's encryption proceeds. Pure.

Switching on, switching off and rotating keys are the same change, from one key number to another.
No node sends with a key before all nodes accept it, and none stops accepting a key before all have
stopped sending with it, so no packet is lost.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from dray.cluster.node_messages import EncryptionReport
from dray.model import NO_KEY, EncryptionPhase, NetworkEncryption, NetworkSpec
from dray.scheduler.store.core.snapshot import Snapshot

TEST_TIMEOUT_S: Final = 45.0  # WireGuard repeats a lost handshake after 5 s
SLOW_STEP_S: Final = 10.0  # after this long, the record says what a step waits for
KEY_LIFETIME_S: Final = 30 * 86_400.0
ROTATION_RETRY_INTERVAL_S: Final = 86_400.0
NAMED_NODES_MAX: Final = 3


@dataclass(frozen=True, slots=True)
class ConnectedNode:
    """What a connected node has told the leader."""

    report: EncryptionReport | None = None


def requires_encryption(network: NetworkSpec) -> bool:
    """Return whether a network has the option `encrypted`; as in Swarm, its value is ignored."""
    return "encrypted" in dict(network.driver_opts)


def list_encrypted_networks(snapshot: Snapshot) -> list[str]:
    """Return the names of the networks that require encryption."""
    networks = (
        network for record in snapshot.projects.values() for network in record.spec.networks
    )
    return sorted(network.name for network in networks if requires_encryption(network))


def describe_change(state: NetworkEncryption) -> str:
    """Return the name of the change that is TESTING or SWITCHING."""
    if state.is_enforced and state.plain_zones != state.next_plain_zones:
        return "changing the unencrypted zones"
    if state.is_enforced:
        return "rotating the network's keys"
    return f"switching encryption {'off' if state.next_key_number == NO_KEY else 'on'}"


def begin_change(
    state: NetworkEncryption,
    now_unix_s: float,
    *,
    encrypt: bool,
    plain_zones: tuple[str, ...] | None = None,
) -> NetworkEncryption:
    """Start a change to a new key, or to none; without `plain_zones`, the present ones stay."""
    number = state.step + 1  # never used before
    if number % 2 == state.key_number % 2:  # parity selects the interface and the port
        number += 1
    begun = replace(state, next_key_number=number if encrypt else NO_KEY, failure="")
    zones = state.plain_zones if plain_zones is None else plain_zones
    begun = replace(begun, next_plain_zones=zones if encrypt else ())
    return _enter_phase(begun, EncryptionPhase.TESTING, now_unix_s)


def abandon_change(state: NetworkEncryption, reason: str, now_unix_s: float) -> NetworkEncryption:
    """End a change with whose key no node has sent yet."""
    assert state.phase is EncryptionPhase.TESTING, state
    failure = f"{describe_change(state)} was abandoned: {reason}"
    kept = replace(state, next_key_number=state.key_number, is_forced=False, failure=failure)
    kept = replace(kept, next_plain_zones=state.plain_zones)
    return _enter_phase(kept, EncryptionPhase.STABLE, now_unix_s)


def _enter_phase(
    state: NetworkEncryption, phase: EncryptionPhase, now_unix_s: float
) -> NetworkEncryption:
    return replace(state, phase=phase, step=state.step + 1, step_unix_s=now_unix_s, waiting="")


def advance_change(
    state: NetworkEncryption,
    nodes: Mapping[str, ConnectedNode | None],
    encrypted_networks: Sequence[str],
    now_unix_s: float,
    waited_s: float,
) -> NetworkEncryption:
    """Return the next state, which may be the same.

    Args:
        nodes: All nodes by name; None: it is not connected.
        waited_s: For how long this leader has seen this step.
    """
    if state.phase is EncryptionPhase.STABLE:
        is_due = _is_rotation_due(state, now_unix_s) and all(nodes.values())
        return begin_change(state, now_unix_s, encrypt=True) if is_due else state
    waiting = _describe_waiting(state, nodes)
    if state.phase is EncryptionPhase.TESTING:
        if (state.next_key_number == NO_KEY or state.next_plain_zones) and encrypted_networks:
            return abandon_change(state, f"{encrypted_networks[0]} requires it", now_unix_s)
        if waiting and waited_s >= TEST_TIMEOUT_S:
            return abandon_change(state, waiting, now_unix_s)
    if waiting:
        return replace(state, waiting=waiting) if waited_s >= SLOW_STEP_S else state
    if state.phase is EncryptionPhase.TESTING:
        return _enter_phase(state, EncryptionPhase.SWITCHING, now_unix_s)
    if state.phase is EncryptionPhase.SWITCHING:
        switched = replace(state, key_number=state.next_key_number, key_unix_s=now_unix_s)
        switched = replace(switched, plain_zones=state.next_plain_zones)
        return _enter_phase(switched, EncryptionPhase.CLOSING, now_unix_s)
    return replace(state, phase=EncryptionPhase.STABLE, is_forced=False, waiting="")


def _is_rotation_due(state: NetworkEncryption, now_unix_s: float) -> bool:
    return (
        state.is_enforced
        and now_unix_s >= state.key_unix_s + KEY_LIFETIME_S
        and now_unix_s >= state.step_unix_s + ROTATION_RETRY_INTERVAL_S
    )


def _describe_waiting(state: NetworkEncryption, nodes: Mapping[str, ConnectedNode | None]) -> str:
    """Return which nodes have not done the step, and why; empty: all have."""
    ranked = sorted(
        (cause[0], f"{name}: {cause[1]}")
        for name, node in nodes.items()
        if (cause := _find_cause(state, node))
    )
    named = [text for _, text in ranked[:NAMED_NODES_MAX]]
    more = [f"and {len(ranked) - len(named)} more"] if len(ranked) > len(named) else []
    return "; ".join((*named, *more))


def _find_cause(state: NetworkEncryption, node: ConnectedNode | None) -> tuple[int, str] | None:
    """Return why a step waits for a node, with a rank: its own faults make others' tests fail."""
    if node is None:
        # Its containers may be running, and would be cut off. In CLOSING it has the new key.
        is_needed = not state.is_forced and state.phase is not EncryptionPhase.CLOSING
        return (0, "it is not connected") if is_needed else None
    if node.report is None or node.report.step != state.step:
        return 1, "it has not responded yet"
    if node.report.setup_problem:
        return 0, node.report.setup_problem
    # Replies to a test return through the old tunnel, which may be why encryption is switched off.
    is_tested = not (state.is_forced and state.next_key_number == NO_KEY)
    return (2, node.report.test_problem) if node.report.test_problem and is_tested else None
