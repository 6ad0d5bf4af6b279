"""Which Docker networks a node offers, and what a plain container on them sees."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.node_messages import ProjectNetwork
from dray.errors import InvalidRequest, NotFound
from dray.node.features.guests import core
from dray.node.features.guests.core import Guest
from dray.node.features.guests.driver import GuestDriver
from dray.node.gossip.core.facts.packing import encode_service_facts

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
