"""Changes through Docker's API go to the project that they belong to."""

from __future__ import annotations

import base64
import json
from typing import Any

import pytest

from dray.docker_api.core.changes import (
    ProjectKey,
    parse_config,
    parse_network,
    parse_node_update,
    parse_project_key,
    parse_registry_auth_header,
    parse_secret,
)
from dray.docker_api.core.values import parse_body
from dray.errors import InvalidRequest, Unimplemented
from dray.model import Availability, ConfigSpec, IpamPool, NetworkSpec, SecretSpec
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT
from tests.support.builders import a_node

STACK = {"com.docker.stack.namespace": "shop"}


@pytest.mark.parametrize(
    ("name", "labels", "place"),
    [
        ("shop_web", STACK, ProjectKey("shop", "web")),
        ("web", STACK, ProjectKey("shop", "web")),
        ("shop_web", {}, ProjectKey(STANDALONE_SERVICES_PROJECT, "shop_web")),
        ("web", None, ProjectKey(STANDALONE_SERVICES_PROJECT, "web")),
    ],
)
def test_the_stack_label_determines_the_project(
    name: str, labels: dict[str, str] | None, place: ProjectKey
) -> None:
    """The label of the stack decides."""
    assert parse_project_key({"Name": name, "Labels": labels}) == place


def test_networks_secrets_and_configs_are_stored_without_the_stack_label() -> None:
    """The label of the stack is not stored: it says what the project's name says."""
    ipam = {"Config": [{"Subnet": "10.9.0.0/24"}, {"Subnet": ""}]}
    asked = {"Name": "shop_back", "Driver": "overlay", "Internal": True, "IPAM": ipam}
    pools = (IpamPool("10.9.0.0/24"),)
    assert parse_network(asked | {"Labels": STACK | {"a": "b"}}) == (
        "shop",
        NetworkSpec("back", "shop_back", internal=True, ipam_pools=pools, labels=(("a", "b"),)),
    )
    data = base64.b64encode(b"hush").decode()
    asked = {"Name": "pw", "Data": data, "Labels": None}
    assert parse_secret(asked) == (
        STANDALONE_SERVICES_PROJECT,
        SecretSpec("pw", "pw", content=b"hush"),
    )
    template = {"Templating": {"Name": "golang"}}
    expected = ConfigSpec("pw", "pw", content=b"hush", template_driver="golang")
    assert parse_config(asked | template) == (STANDALONE_SERVICES_PROJECT, expected)
    for wrong in ({"Name": ""}, {"Name": "pw", "Data": "?"}):
        with pytest.raises(InvalidRequest):
            parse_secret(wrong)


def test_a_node_update_sets_changed_labels_and_availability_but_refuses_a_role() -> None:
    """Only what differs is changed; a role is no matter of the cluster's."""
    node = a_node(1, labels={"keep": "1", "change": "1", "gone": "1"})
    labels = {"keep": "1", "change": "2", "new": ""}
    change = parse_node_update(node, "worker", {"Labels": labels, "Availability": "drain"})
    assert change.labels == {"change": "2", "new": ""}
    assert change.labels_removed == ("gone",)
    assert change.availability is Availability.DRAIN
    with pytest.raises(Unimplemented):
        parse_node_update(node, "worker", {"Role": "manager"})
    with pytest.raises(InvalidRequest):
        parse_node_update(node, "worker", {"Availability": "away"})


@pytest.mark.parametrize(
    ("told", "entry"),
    [
        ({"username": "ann", "password": "x"}, {"auth": base64.b64encode(b"ann:x").decode()}),
        ({"identitytoken": "t"}, {"identitytoken": "t"}),
        ({"serveraddress": "r.example:5000"}, None),
    ],
    ids=["password", "token", "nothing"],
)
def test_registry_auth_is_converted_to_docker_config_entries(
    told: dict[str, str], entry: dict[str, str] | None
) -> None:
    """They reach the nodes in the form of Docker's own file, for the image's registry."""
    header = base64.urlsafe_b64encode(json.dumps(told).encode()).decode().rstrip("=")
    found = parse_registry_auth_header(header, "r.example:5000/web:1")
    assert {registry: json.loads(each) for registry, each in found.items()} == (
        {"r.example:5000": entry} if entry else {}
    )


@pytest.mark.parametrize("body", [b"", b"[]", b"\xff", b"{"])
def test_non_object_bodies_and_registry_auth_headers_are_refused(body: bytes) -> None:
    """So are credentials, and those are not shown."""
    with pytest.raises(InvalidRequest):
        parse_body(body)
    with pytest.raises(InvalidRequest) as refused:
        parse_registry_auth_header("c2VjcmV0", "web")
    assert "c2VjcmV0" not in str(refused.value)


def test_malformed_network_labels_and_ipam_are_refused() -> None:
    """Whatever a program sends, it is told, and nothing breaks."""
    wrong: list[Any] = [{"Labels": 7}, {"Labels": {"a": 1}}, {"IPAM": []}, {"IPAM": {"Config": 1}}]
    for each in wrong:
        with pytest.raises(InvalidRequest):
            parse_network({"Name": "n"} | each)
