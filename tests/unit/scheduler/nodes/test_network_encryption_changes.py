"""The phases of a change of the network's encryption, and what starts or stops one."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest

from dray.cluster.node_messages import EncryptionReport
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import (
    NO_KEY,
    EncryptionPhase,
    MeshEntry,
    NetworkEncryption,
    NetworkSpec,
    ProjectSpec,
)
from dray.names import RequestId
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.rules.checks import check_encrypted_networks
from dray.scheduler.features.cluster.core.cluster_settings import set_network_encryption
from dray.scheduler.nodes.core.encryption import (
    KEY_LIFETIME_S,
    ROTATION_RETRY_INTERVAL_S,
    SLOW_STEP_S,
    TEST_TIMEOUT_S,
    ConnectedNode,
    advance_change,
    begin_change,
)
from dray.scheduler.store.core.keys import CLUSTER_KEY
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from tests.support.builders import a_node as a_record
from tests.support.builders import a_snapshot, an_id

PLAIN = NetworkEncryption()
ENCRYPTED = NetworkEncryption(step=3, key_number=1, next_key_number=1)
REQUIRING = NetworkSpec("back", "shop_back", driver_opts=(("encrypted", ""),))


def a_node(state, **problems):
    """Return a node that has tried the step of a state."""
    return ConnectedNode(EncryptionReport(state.step, **problems))


def advance(state, other="done", waited_s=0.0, networks=()):
    """Advance with one node that is done, and another."""
    nodes = {"n1": a_node(state), "n2": a_node(state) if other == "done" else other}
    return advance_change(state, nodes, networks, 1.0, waited_s)


def list_states(state, *, encrypt):
    """Return the states of a change that succeeds."""
    states = [state, begin_change(state, 1.0, encrypt=encrypt)]
    while states[-1].phase is not EncryptionPhase.STABLE:
        states.append(advance(states[-1]))
    return states


def request(
    state, *, encrypt=True, rotate_key=False, force=False, networks=(), zones=(), mesh=None
):
    """Return the state after a user's request."""
    snapshot: Snapshot = a_snapshot(nodes=[replace(a_record(1, labels={"zone": "dc1"}), mesh=mesh)])
    snapshot = replace(
        snapshot,
        cluster=replace(snapshot.cluster, encryption=state),
        projects={"shop": ProjectRecord(ProjectSpec("shop", networks=networks))},
        mod_revisions={CLUSTER_KEY: 1},
    )
    call = WriteContext(RequestId(an_id(9)), 1.0)
    draft = set_network_encryption(
        snapshot, call, encrypt=encrypt, rotate_key=rotate_key, force=force, plain_zones=zones
    )
    return draft.snapshot_after.cluster.encryption


@pytest.mark.parametrize("changes", list(itertools.product((True, False), repeat=3)))
def test_nodes_one_step_apart_accept_each_others_packets(changes):
    """Keys are never reused, and two in use never share an interface."""
    state, used = PLAIN, set()
    for encrypt in (True, *changes):
        states = list_states(state, encrypt=encrypt)
        for pair in itertools.pairwise(states):
            for sender, receiver in itertools.permutations(pair):
                assert sender.sending_key_number in (receiver.key_number, receiver.next_key_number)
        old, state = state.key_number, states[-1]
        assert state.is_enforced is encrypt
        if encrypt:
            assert state.key_number not in used
            assert old == NO_KEY or old % 2 != state.key_number % 2
            used.add(state.key_number)


@pytest.mark.parametrize(
    ("node", "cause"),
    [
        (None, "not connected"),
        (ConnectedNode(), "not responded"),
        (a_node(PLAIN), "not responded"),
        (a_node(replace(PLAIN, step=1), setup_problem="no wg"), "no wg"),
        (a_node(replace(PLAIN, step=1), test_problem="blocked"), "blocked"),
    ],
)
def test_an_unready_node_fails_the_encryption_test_after_a_timeout(node, cause):
    """The cause shows while the leader waits, and stays afterwards."""
    testing = begin_change(PLAIN, 1.0, encrypt=True)
    assert advance(testing, node) == testing
    assert cause in advance(testing, node, SLOW_STEP_S).waiting
    ended = advance(testing, node, TEST_TIMEOUT_S)
    assert (ended.phase, ended.next_key_number) == (EncryptionPhase.STABLE, NO_KEY)
    assert "n2: " in ended.failure
    assert cause in ended.failure


def test_a_key_switch_waits_for_a_disconnected_node_unless_forced():
    """Its containers may still send with the old key."""
    switching = list_states(ENCRYPTED, encrypt=True)[2]
    assert advance(switching, None, 1e6).phase is EncryptionPhase.SWITCHING
    assert advance(request(switching, force=True), None).phase is EncryptionPhase.CLOSING


@pytest.mark.parametrize("encrypt", [True, False])
def test_force_skips_a_failed_connectivity_test_only_when_disabling_encryption(encrypt):
    """That is the way out of blocked ports."""
    testing = request(ENCRYPTED, encrypt=encrypt, rotate_key=encrypt, force=True)
    assert (advance(testing, a_node(testing, test_problem="blocked")) == testing) is encrypt


def test_old_keys_are_rotated_when_all_nodes_are_connected():
    """A failed rotation is repeated a day later."""
    nodes = {"n1": a_node(ENCRYPTED)}
    assert advance_change(ENCRYPTED, nodes, (), KEY_LIFETIME_S - 1, 0.0) == ENCRYPTED
    assert advance_change(ENCRYPTED, {**nodes, "n2": None}, (), KEY_LIFETIME_S, 0.0) == ENCRYPTED
    assert advance_change(PLAIN, nodes, (), KEY_LIFETIME_S, 0.0) == PLAIN
    testing = advance_change(ENCRYPTED, nodes, (), KEY_LIFETIME_S, 0.0)
    failed = advance_change(testing, nodes, (), KEY_LIFETIME_S, TEST_TIMEOUT_S)
    assert advance_change(failed, nodes, (), KEY_LIFETIME_S + 1, 0.0) == failed
    retry_s = KEY_LIFETIME_S + ROTATION_RETRY_INTERVAL_S
    assert advance_change(failed, nodes, (), retry_s, 0.0).phase is EncryptionPhase.TESTING


def test_an_opposite_request_cancels_the_test_phase_but_not_the_switch():
    """An opposite request cancels a test, but not a switch."""
    _, testing, switching, *_ = list_states(PLAIN, encrypt=True)
    assert request(None, encrypt=False) is None
    assert request(ENCRYPTED) == ENCRYPTED
    assert request(testing) == testing
    assert "cancelled" in request(testing, encrypt=False).failure
    with pytest.raises(FailedPrecondition, match="in progress"):
        request(switching, encrypt=False)
    with pytest.raises(FailedPrecondition, match="not encrypted"):
        request(PLAIN, rotate_key=True)


def test_an_encrypted_network_needs_cluster_encryption_and_blocks_disabling_it():
    """Also if it is applied at the moment that encryption is switched off."""
    cluster = a_snapshot([]).cluster
    switching_off = list_states(ENCRYPTED, encrypt=False)
    for state in (None, *list_states(PLAIN, encrypt=True)[:3], *switching_off[1:]):
        with pytest.raises(InvalidRequest, match=r"networks\.back"):
            check_encrypted_networks(replace(cluster, encryption=state), [REQUIRING])
    for state in list_states(ENCRYPTED, encrypt=True):
        check_encrypted_networks(replace(cluster, encryption=state), [REQUIRING])
    with pytest.raises(FailedPrecondition, match="shop_back"):
        request(ENCRYPTED, encrypt=False, networks=(REQUIRING,))
    assert advance(switching_off[1], networks=["shop_back"]).is_enforced


def test_all_nodes_accept_plaintext_in_a_zone_before_any_sends_it():
    """No node sends plain text before all accept it; a rotation keeps the zones."""
    states = [ENCRYPTED, request(ENCRYPTED, zones=["dc1"])]
    while states[-1].phase is not EncryptionPhase.STABLE:
        states.append(advance(states[-1]))
    for pair in itertools.pairwise(states):
        for sender, receiver in itertools.permutations(pair):
            assert {*sender.sending_plain_zones} <= {*receiver.accepted_plain_zones}
    done = states[-1]
    assert done.plain_zones == ("dc1",)
    assert request(done, zones=["dc1"]) == done
    assert request(done, rotate_key=True).next_plain_zones == ("dc1",)
    assert request(done).next_plain_zones == ()
    with pytest.raises(InvalidRequest, match="inside dc1"):
        check_encrypted_networks(replace(a_snapshot([]).cluster, encryption=done), [REQUIRING])


def test_plaintext_is_refused_for_unknown_zones_encrypted_networks_and_nat():
    """A misspelt zone, a network that requires encryption, and a node behind NAT."""
    with pytest.raises(InvalidRequest, match="no node is in the zone 'dc2'"):
        request(ENCRYPTED, zones=["dc2"])
    with pytest.raises(FailedPrecondition, match="shop_back"):
        request(ENCRYPTED, zones=["dc1"], networks=(REQUIRING,))
    with pytest.raises(FailedPrecondition, match="behind NAT"):
        request(ENCRYPTED, encrypt=False, mesh=MeshEntry("248.0.0.1"))
