"""Which Docker networks a node offers, and what a plain container on them sees."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.cluster.node_messages import ProjectNetwork
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.node.features.guests import core, plumbing
from dray.node.features.guests import guests as guests_module
from dray.node.features.guests.core import Guest
from dray.node.features.guests.driver import GuestDriver
from dray.node.features.guests.feature import release_guests
from dray.node.gossip.core.facts.packing import encode_service_facts
from dray.node.network import docker_network

FRONT = Guest("e1", "shop_default", "10.192.0.5", "02:42:0a:c0:00:05", "/netns/a", ("job",))
BACK = Guest("e2", "shop_back", "10.192.0.6", "02:42:0a:c0:00:06", "/netns/a")
OTHER = Guest("e3", "bank_default", "10.192.0.7", "02:42:0a:c0:00:07", "/netns/b")


def listed(name, driver="dray", *, internal=False):
    """Return an entry of the engine's list of networks."""
    return {"Id": f"id-{name}", "Name": name, "Driver": driver, "Internal": internal}


def test_networks_of_other_drivers_are_neither_removed_nor_replaced():
    """Docker's own names are not taken either, even while they are free."""
    wanted = [ProjectNetwork(name) for name in ("proxy", "docker_gwbridge", "shop_default")]
    existing = [listed("proxy", "bridge"), listed("mine", "bridge"), listed("old_default")]
    assert core.plan_networks(wanted, existing) == (["id-old_default"], wanted[2:])


def test_a_network_that_became_internal_is_removed_before_it_is_created():
    """Docker cannot change a network."""
    wanted = [ProjectNetwork("back", internal=True)]
    assert core.plan_networks(wanted, [listed("back")]) == (["id-back"], [])
    assert core.plan_networks(wanted, [listed("back", internal=True)]) == ([], [])
    assert core.build_network_request(wanted[0])["Internal"] is True


def test_a_container_has_its_own_networks_on_each_address_and_no_others():
    """An endpoint that has not joined a container is unknown to DNS and gossip."""
    guests = [FRONT, BACK, OTHER, replace(OTHER, endpoint_id="e4", address="10.192.0.8", netns="")]
    clients = core.build_dns_clients(guests)
    assert {address: client.networks for address, client in clients.items()} == {
        FRONT.address: {"shop_back", "shop_default"},
        BACK.address: {"shop_back", "shop_default"},
        OTHER.address: {"bank_default"},
    }
    facts = core.build_facts(guests)
    assert facts.keys() == {FRONT.service, BACK.service, OTHER.service}
    assert facts[FRONT.service].endpoints[0].aliases == (("shop_default", "job"),)


def test_any_aliases_leave_a_guest_publishable():
    """Invalid ones are dropped, and the container's name is among those that fit."""
    aliases = ["DB", "no name", "x" * 300, *(f"a{number}" for number in range(500))]
    container = {
        "Id": "f" * 64,
        "Name": "/zed",
        "Config": {"Hostname": "f" * 12},
        "NetworkSettings": {"Networks": {"shop_default": {"EndpointID": "e1", "Aliases": aliases}}},
    }
    names = core.read_names(container)["e1"]
    assert {"zed", "db", "f" * 12} < set(names)
    assert len(names) == core.NAMES_MAX
    (facts,) = core.build_facts([replace(FRONT, names=names)]).values()
    assert isinstance(encode_service_facts(facts), bytes)


@pytest.mark.parametrize(
    ("policy", "status", "error", "expected"),
    [
        ("always", "exited", "plugin not found", True),
        ("unless-stopped", "exited", "", False),
        ("no", "exited", "plugin not found", False),
        ("always", "created", "port is taken", False),
    ],
)
def test_only_a_restart_that_failed_is_repeated(policy, status, error, expected):
    """A container that its user stopped, or never got to run, stays as it is."""
    container = {
        "HostConfig": {"RestartPolicy": {"Name": policy}},
        "State": {"Status": status, "Error": error},
    }
    assert core.has_failed_to_restart(container) is expected


def test_guests_survive_in_their_file_and_a_damaged_one_has_none():
    """The next daemon publishes them before it has asked the engine."""
    assert core.parse_guests(core.serialize_guests([FRONT, BACK])) == [FRONT, BACK]
    assert [core.parse_guests(data) for data in (None, b"[{", b"[{}]", b"3")] == [[]] * 4


async def test_the_driver_refuses_what_dray_did_not_ask_for():
    """A hardware address ends up in commands for nft and ip."""
    driver = GuestDriver(None)
    with pytest.raises(InvalidRequest):
        await driver.respond("CreateNetwork", {"NetworkID": "n", "Options": {}})
    with pytest.raises(NotFound):
        await driver.respond("CreateEndpoint", {"NetworkID": "n", "EndpointID": "e"})
    driver.names_by_id["n"] = "shop_default"
    request = {"NetworkID": "n", "EndpointID": "e", "Interface": {"MacAddress": "02:42\nlink"}}
    with pytest.raises(InvalidRequest):
        await driver.respond("CreateEndpoint", request)


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return `Guests`, with the networks that its filter and its gossip have for each guest."""
    made = Mock(filtered={}, published={})

    async def attach(task_id, _service, networks, _mac_address):
        made.filtered[task_id] = networks
        return Mock(address=FRONT.address, mac_address=FRONT.mac_address)

    monkeypatch.setattr(guests_module, "plumbing", made.plumbing)
    gossip = Mock(publish_service=made.published.__setitem__)
    network = AsyncMock(attach_guest=attach, get_address_layout=Mock())
    made.guests = guests_module.Guests(tmp_path / "guests.json", network, Mock(), gossip, Mock())
    made.guests.set_offered({"shop_default"})
    return made


async def join(node, endpoint_id):
    """Start a container on `shop_default`."""
    await node.guests.create(endpoint_id, "shop_default", "")
    await node.guests.join(endpoint_id, f"/netns/{endpoint_id}")
    await node.guests.complete({endpoint_id: (f"jupyter-{endpoint_id}", "f" * 12)})


async def test_whoever_takes_the_name_of_a_removed_network_does_not_reach_its_guests(node):
    """They still reach each other, and the project again once it is back."""

    def list_networks():
        published = {facts.endpoints[0].networks for facts in node.published.values()}
        assert published == set(node.filtered.values())
        return published

    await join(node, "before")
    node.guests.set_offered(set())
    await node.guests.apply_offered()
    await join(node, "after")
    [networks] = list_networks()
    assert "shop_default" not in networks
    node.guests.set_offered({"shop_default"})
    await node.guests.apply_offered()
    assert list_networks() == {("shop_default",)}


async def test_guests_leave_room_for_the_facts_of_tasks(node, tmp_path):
    """Gossip would not publish the next service of the node."""
    names = ("jupyter-someone", "f" * 12)
    many = [replace(FRONT, endpoint_id=f"e{n}", netns=f"/{n}", names=names) for n in range(230)]
    assert core.has_room(many[:190])
    await asyncio.to_thread((tmp_path / "guests.json").write_bytes, core.serialize_guests(many))
    await asyncio.to_thread(node.guests.load)
    with pytest.raises(FailedPrecondition, match="no room"):
        await join(node, "next")


def test_long_names_leave_a_guest_publishable():
    """Otherwise no other node would admit it."""
    network, aliases = "n" * 255, [f"{'a' * 60}{number}" for number in range(64)]
    endpoints = {"Networks": {network: {"EndpointID": "e1", "Aliases": aliases}}}
    container = {"Id": "f" * 64, "Name": "/zed", "Config": {}, "NetworkSettings": endpoints}
    guest = replace(FRONT, network=network, names=core.read_names(container)["e1"])
    assert "zed" in guest.names
    assert isinstance(encode_service_facts(core.build_facts([guest])[guest.service]), bytes)


async def test_the_veth_of_an_endpoint_that_a_crash_has_interrupted_is_deleted(node):
    """The next daemon does not know one that had not joined."""
    await node.guests.remove(FRONT.endpoint_id)
    assert node.plumbing.delete_veth.call_args.args[0].host_interface == FRONT.host_interface


async def test_a_host_that_leaves_disconnects_its_guests_and_restores_their_dns(
    tmp_path, monkeypatch
):
    """The daemon has stopped by then, so Docker would hang if a user tried that."""
    attached, restored = {"c": {"Name": "job"}}, []
    networks = [listed("shop_default")]

    async def call(method, path, *, body=None, **_):
        if method == "POST" and body["Container"] == "job":
            attached.clear()
        elif method == "DELETE" and not attached:
            networks.clear()
        return list(networks) if path == "/networks" else {"Containers": dict(attached)}

    monkeypatch.setattr(docker_network, "serve_driver", contextlib.nullcontext)
    monkeypatch.setattr(docker_network, "EngineClient", lambda *_, **__: Mock(call=call))
    await docker_network.DockerNetworkClient(tmp_path).remove_guest_networks()
    assert not networks

    monkeypatch.setattr(plumbing, "restore_dns", restored.append)
    monkeypatch.setattr(plumbing, "delete_veth", Mock())
    await asyncio.to_thread((tmp_path / "guests.json").write_bytes, core.serialize_guests([FRONT]))
    await asyncio.to_thread(release_guests, tmp_path)
    assert restored == [FRONT.netns]
