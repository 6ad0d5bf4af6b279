"""Parses Docker API write requests: networks, secrets, configs, nodes and registry logins."""

from __future__ import annotations

import base64
import json
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from dray.docker_api.core.names import STACK_LABEL, get_user_labels
from dray.docker_api.core.values import (
    Json,
    get_object,
    get_objects,
    get_string,
    get_string_map,
    parse_json,
)
from dray.errors import InvalidRequest, Unimplemented
from dray.images import registry_of
from dray.model import (
    Availability,
    ConfigSpec,
    IpamPool,
    NetworkSpec,
    NodeRecord,
    SecretSpec,
    string_map,
)
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT

_TOKEN_FIELDS: Final = ("identitytoken", "registrytoken")


@dataclass(frozen=True, slots=True)
class ProjectKey:
    """An object's project, and its name or key within that project."""

    project: str
    key: str


def parse_project_key(asked: Json) -> ProjectKey:
    """Derive an object's project and key from its name and stack label."""
    name = get_string(asked, "Name")
    project = get_string_map(asked, "Labels").get(STACK_LABEL) or STANDALONE_SERVICES_PROJECT
    return ProjectKey(project, name.removeprefix(f"{project}_"))


# --- networks, secrets and configs ---


def parse_network(asked: Json) -> tuple[str, NetworkSpec]:
    """Return the project of a new network, and the network."""
    project_key = parse_project_key(asked)
    pools = get_objects(get_object(asked, "IPAM"), "Config")
    return project_key.project, NetworkSpec(
        project_key.key,
        get_string(asked, "Name"),
        internal=bool(asked.get("Internal")),
        attachable=bool(asked.get("Attachable")),
        driver_opts=string_map(get_string_map(asked, "Options")),
        ipam_pools=tuple(
            IpamPool(get_string(pool, "Subnet"), get_string(pool, "IPRange"))
            for pool in pools
            if pool.get("Subnet")
        ),
        enable_ipv6=True if asked.get("EnableIPv6") else None,
        labels=string_map(get_user_labels(asked)),
    )


def describe_unused_subnets(network: NetworkSpec, range_cidr: str) -> str:
    """Return a warning if a network has subnets that tasks get no addresses from; else ""."""
    subnets = [pool.subnet for pool in network.ipam_pools if pool.subnet not in ("", range_cidr)]
    if network.external or not subnets:
        return ""
    return (
        f"network {network.name}: tasks get their addresses from the cluster's range "
        f"{range_cidr}, not from the subnet {subnets[0][:50]}"
    )


def check_subnets(project: str, network: NetworkSpec, range_cidr: str) -> None:
    """Refuse a subnet outside a stack, since `docker network create` prints no warnings.

    In a stack it is accepted as by `dray up`, which uses it for static addresses.

    Raises:
        InvalidRequest: Tasks would not get their addresses from it.
    """
    warning = describe_unused_subnets(network, range_cidr)
    if warning and project == STANDALONE_SERVICES_PROJECT:
        raise InvalidRequest(
            warning,
            hint="leave out --subnet; for static addresses, define the network in a Compose file "
            "and run `dray up`",
        )


def parse_secret(asked: Json) -> tuple[str, SecretSpec]:
    """Return the project of a secret, and the secret."""
    project_key, fields = _parse_secret_or_config(asked)
    driver = get_string(get_object(asked, "Driver"), "Name")
    return project_key.project, SecretSpec(project_key.key, driver=driver, **fields)


def parse_config(asked: Json) -> tuple[str, ConfigSpec]:
    """Return the project of a config, and the config."""
    project_key, fields = _parse_secret_or_config(asked)
    return project_key.project, ConfigSpec(project_key.key, **fields)


def _parse_secret_or_config(request: Json) -> tuple[ProjectKey, dict[str, Any]]:
    name = get_string(request, "Name")
    if not name:
        raise InvalidRequest("the secret or config has no name")
    try:
        content = base64.b64decode(get_string(request, "Data"), validate=True)
    except ValueError as error:
        raise InvalidRequest(f"the data of {name} is not valid base64") from error
    template_driver = get_string(get_object(request, "Templating"), "Name")
    if template_driver not in ("", "golang"):
        raise InvalidRequest(
            f"{template_driver[:100]!r} is not a template driver", hint="write golang"
        )
    fields = {
        "name": name,
        "content": content,
        "labels": string_map(get_user_labels(request)),
        "template_driver": template_driver,
    }
    return parse_project_key(request), fields


# --- nodes ---


@dataclass(frozen=True, slots=True)
class NodeChange:
    """A node update: labels to set and remove, and the availability."""

    labels: Mapping[str, str]
    labels_removed: tuple[str, ...]
    availability: Availability


def parse_node_update(node: NodeRecord, role: str, asked: Json) -> NodeChange:
    """Compute a node update from a requested `NodeSpec`.

    Args:
        role: "manager" or "worker".
        asked: The API's `NodeSpec`.

    Raises:
        InvalidRequest: There is no such availability.
        Unimplemented: It is to have another role.
    """
    if get_string(asked, "Role") not in ("", role):
        raise Unimplemented(
            f"node {node.name} is a {role}; that cannot be changed from another node",
            hint="run `dray join --manager` on the node itself to make it a manager",
        )
    availability_name = (get_string(asked, "Availability") or node.availability.name).upper()
    if availability_name not in Availability.__members__:
        raise InvalidRequest(
            f"{availability_name[:20].lower()!r} is not an availability: "
            "write active, pause or drain"
        )
    before, after = dict(node.labels), get_string_map(asked, "Labels")
    return NodeChange(
        {key: value for key, value in after.items() if before.get(key) != value},
        tuple(sorted(before.keys() - after.keys())),
        Availability[availability_name],
    )


# --- registries ---


def parse_registry_auth_header(header: str, image: str) -> dict[str, bytes]:
    """Return an image's registry credentials, from the header of `--with-registry-auth`.

    Raises:
        InvalidRequest: The header is malformed; its content is not shown.
    """
    if not header:
        return {}
    try:
        auth_config = parse_json(base64.urlsafe_b64decode(header, padded=False))
        name, password = auth_config.get("username") or "", auth_config.get("password") or ""
    except (ValueError, AttributeError) as error:
        raise InvalidRequest("X-Registry-Auth is not a base64-encoded JSON object") from error
    entry = {key: str(auth_config[key]) for key in _TOKEN_FIELDS if auth_config.get(key)}
    if name:
        entry["auth"] = base64.b64encode(f"{name}:{password}".encode()).decode()
    return {registry_of(image): json.dumps(entry, sort_keys=True).encode()} if entry else {}
