"""The plan for WireGuard's interfaces, the node's keys, and their stored form."""

from __future__ import annotations

import asyncio
import threading
from dataclasses import replace

import pytest

from dray.clock import SystemClock
from dray.daemon.log import get_logger
from dray.model import EncryptionPhase, NetworkEncryption
from dray.node.agent.disk.disk_format import pack_network, unpack_network
from dray.node.interfaces import NetworkConfig, NetworkPeer
from dray.node.network.core.observed import Link, Route
from dray.node.network.core.routing_rules import ObservedRules
from dray.node.network.core.wireguard import (
    ObservedWireGuard,
    WireGuardStepKind,
    parse_wireguard_dump,
    plan_wireguard,
    render_guard_table,
)
from dray.node.network.encryption import TunnelEncryption
from dray.node.network.faults import NetworkFaults
from dray.node.network.linux import wireguard
from dray.node.network.wireguard_keys import WireGuardKeys
from dray.node.network.worker import SerialThreadWorker
from tests.support.builders import node_id

PEER = NetworkPeer(node_id(2), "192.0.2.2", "10.192.2.0/23", public_keys=((1, "PEER"),))
STABLE = NetworkEncryption(step=3, key_number=1, next_key_number=1)
CONFIG = NetworkConfig(
    *(node_id(1), "192.0.2.1", "10.192.0.0/23", "10.192.0.0/11", "10.224.0.0/16"),
    peers=(PEER,),
    encryption=STABLE,
    public_keys=((1, "OWN"), (4, "NEXT")),
)
DUMP = "PRIVATE\tOWN\t7410\toff\nPEER\t(none)\t192.0.2.2:7410\t192.0.2.2/32\t0\t0\t0\t25\n"
CORRECT = ObservedWireGuard(
    {"dray-wg1": Link("dray-wg1", "wireguard", 1440, addresses=("169.254.77.77/32",))},
    {"dray-wg1": parse_wireguard_dump(DUMP)},
    {"dray-wg1": "2"},
    ObservedRules(frozenset({(76, 76), (77, 77)})),
    (Route("default", "dray-wg1"), Route("default", kind="unreachable", metric=9999)),
)


def plan(observed=CORRECT, **changes):
    """Return the steps for a changed configuration."""
    return plan_wireguard(replace(CONFIG, **changes), observed, 1500)


def test_a_correctly_configured_host_needs_no_wireguard_steps():
    """So sessions survive a restart of the daemon."""
    assert plan() == []


def test_the_unreachable_route_and_rules_are_added_before_the_interface():
    """Whatever step fails on a new host, nothing is routed around WireGuard."""
    steps = plan(ObservedWireGuard({}))
    assert [step.text.split()[:2] for step in steps[:3]] == [
        ["route", "replace"],
        *[["rule", "add"]] * 2,
    ]
    assert "unreachable" in steps[0].text
    assert steps[-1].text == "route replace default dev dray-wg1 table 7777"


@pytest.mark.parametrize("keys", [(), ((1, "OWN"),), ((2, "OTHER"),)])
def test_a_peer_without_a_usable_key_is_removed_from_wireguard(keys):
    """WireGuard ignores a peer with the interface's own key."""
    (step,) = plan(peers=(replace(PEER, public_keys=keys),))
    assert (step.kind, step.text) == (WireGuardStepKind.REMOVE_PEERS, "PEER")


def test_a_moved_peer_gets_its_new_address():
    """The other peers are not touched."""
    (step,) = plan(peers=(replace(PEER, address="192.0.2.9"),))
    assert "AllowedIPs = 192.0.2.9/32\nEndpoint = 192.0.2.9:7410" in step.text


def test_testing_a_new_key_leaves_the_route_unchanged():
    """The next key gets the other interface."""
    steps = plan(encryption=replace(STABLE, phase=EncryptionPhase.TESTING, next_key_number=4))
    assert steps[0].kind is WireGuardStepKind.CREATE_INTERFACE
    assert not [step for step in steps if "route" in step.text or "dray-wg1" in step.problem]


def test_plaintext_drop_rules_and_routes_are_removed_when_disabling_encryption():
    """In both directions."""
    switching_off = replace(STABLE, phase=EncryptionPhase.SWITCHING, next_key_number=0)
    assert render_guard_table(CONFIG).count(" drop") == 3
    assert render_guard_table(replace(CONFIG, encryption=switching_off)).count(" drop") == 1
    assert [step.text.split()[:2] for step in plan(encryption=switching_off)] == [
        ["route", "delete"]
    ] * 2


def test_a_plaintext_zone_is_accepted_when_testing_and_routed_when_switching():
    """And only between two nodes that both have it."""
    testing = replace(STABLE, phase=EncryptionPhase.TESTING, next_plain_zones=("dc1",))
    switching = replace(testing, phase=EncryptionPhase.SWITCHING)
    zone = {"peers": (replace(PEER, shares_plain_zone=True),), "plain_zone": "dc1"}
    guard = render_guard_table(replace(CONFIG, encryption=testing, **zone))
    assert guard.count("{ 192.0.2.2 } accept") == 2
    assert plan(encryption=testing, **zone) == []
    (step,) = plan(encryption=switching, **zone)
    assert step.text == "route replace throw 192.0.2.2 table 7777"
    assert plan(encryption=switching, plain_zone="dc1") == []
    thrown = replace(CORRECT, routes=(*CORRECT.routes, Route("192.0.2.2", kind="throw")))
    assert [step.text for step in plan(thrown)] == ["route delete throw 192.0.2.2 table 7777"]


def test_key_files_are_private_replaced_if_damaged_and_deleted_if_unused(tmp_path):
    """A damaged file is replaced."""
    first = WireGuardKeys(tmp_path, get_logger("test")).ensure_keys([1, 4])
    (tmp_path / "wireguard-4.key").write_text("damaged")
    keys = WireGuardKeys(tmp_path, get_logger("test"))
    again = keys.ensure_keys([1, 4])
    assert again[0] == first[0]
    assert again[1] != first[1]
    assert (tmp_path / "wireguard-1.key").stat().st_mode & 0o077 == 0
    keys.delete_keys(kept=[4])
    assert [path.name for path in tmp_path.iterdir()] == ["wireguard-4.key"]


def test_the_network_configuration_is_read_back_with_and_without_encryption():
    """The keys are stored as lists, and come back as tuples."""
    plain = replace(CONFIG, encryption=None, public_keys=(), peers=(replace(PEER, public_keys=()),))
    for config in (CONFIG, plain):
        assert unpack_network(pack_network(config)) == config


async def test_reconciling_an_outdated_config_keeps_a_newly_announced_key(tmp_path, monkeypatch):
    """It may still run with the configuration from before."""
    monkeypatch.setattr(wireguard, "remove_wireguard", lambda: None)
    log, worker = get_logger("test"), SerialThreadWorker("test")
    encryption = TunnelEncryption(
        tmp_path, worker, NetworkFaults(SystemClock(), log), SystemClock(), log
    )
    announced = await encryption.ensure_keys(STABLE)
    await encryption.ensure(replace(CONFIG, encryption=None))
    assert await worker.run(WireGuardKeys(tmp_path, log).ensure_keys, [1]) == announced
    worker.close()


async def test_ensure_keys_does_not_wait_for_a_busy_repair_worker(tmp_path):
    """The node reads nothing else from the leader meanwhile, not even a singleton's lease."""
    log, worker, release = get_logger("test"), SerialThreadWorker("test"), threading.Event()
    faults = NetworkFaults(SystemClock(), log)
    encryption = TunnelEncryption(tmp_path, worker, faults, SystemClock(), log)
    repair = asyncio.ensure_future(worker.run(release.wait, 30))
    await asyncio.sleep(0)
    assert await encryption.ensure_keys(STABLE)
    assert not repair.done()
    release.set()
    await repair
    worker.close()
