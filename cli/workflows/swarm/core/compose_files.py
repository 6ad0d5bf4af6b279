"""Generates the Compose file and config files for one Swarm stack.

The file is simplified, by dropping defaults and using short forms; its meaning does not change.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from dray.cli.workflows.swarm.core.local_data import (
    ServiceData,
    build_data_constraints,
    find_service_data,
    is_global_service,
)
from dray.cli.workflows.swarm.core.node_mapping import SwarmNode, translate_constraints
from dray.cli.workflows.swarm.core.snapshot import Stack, SwarmSnapshot, get_stack_name
from dray.compose.parse.sops import is_encrypted
from dray.docker_api.core.compose_conversion import ComposeFileBuilder, ResourceNamesBySection
from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.values import Json, get_object, get_objects, get_string, get_string_map
from dray.errors import InvalidRequest, NotFound
from dray.model import ConfigSpec, NetworkSpec, SecretSpec, VolumeSpec
from dray.templates.swarm import has_placeholders
from dray.units import format_bytes, format_cpus, format_duration, parse_cpus, parse_duration

COMPLETED_SERVICES_PROFILE: Final = "ended"
"""The profile of services that completed in the Swarm, so that `dray up` skips them."""

_ENCRYPTED_OPTION: Final = "encrypted"
_CONFIGS_DIRECTORY: Final = "configs"
# Such as in `data-{{.Task.Slot}}`.
_INVALID_KEY_CHARACTERS: Final = re.compile(r"-*[^A-Za-z0-9._-]+\.?")

_DURATION_KEYS: Final = frozenset(
    {
        "delay", "interval", "monitor", "start_interval", "start_period", "stop_grace_period",
        "timeout", "window",
    }
)  # fmt: skip
_DEFAULT_FILE_MODE: Final = 0o444  # of configs and secrets
_DEFAULT_UPDATE_CONFIG: Final = {
    "parallelism": 1,
    "delay": "0s",
    "failure_action": "pause",
    "monitor": "5s",
    "max_failure_ratio": 0,
    "order": "stop-first",
}
_DEFAULT_DEPLOY: Final[Json] = {
    "mode": "replicated",
    "endpoint_mode": "vip",
    "restart_policy": {"delay": "5s", "window": "0s"},  # Compose's default condition is not Swarm's
    "update_config": _DEFAULT_UPDATE_CONFIG,
    "rollback_config": _DEFAULT_UPDATE_CONFIG,
}


@dataclass(frozen=True, slots=True)
class StackFiles:
    """A stack as files.

    Attributes:
        config_contents_by_path: Contents of the files beside it, by path.
    """

    compose_file: Json
    config_contents_by_path: Mapping[str, bytes] = field(default_factory=dict)


def get_resource_name(listed: Json) -> str:
    """Return the name of a network, config or secret."""
    return get_string(get_object(listed, "Spec") or listed, "Name")


def generate_stack_files(
    stack: Stack,
    listing: SwarmSnapshot,
    machines: Collection[SwarmNode],
    ended: Collection[str],
    strangers: Collection[str] = (),
) -> StackFiles:
    """Generate a stack's files.

    Args:
        ended: The stack's services that have completed.
        strangers: The names of dray nodes that are not in the Swarm.

    Raises:
        DrayError: A service cannot be expressed in Compose; the message names it.
    """
    builder = ComposeFileBuilder(
        _build_project_names(stack, listing), _index_resource_names(listing)
    )
    services: dict[str, Json] = {}
    data_by_service: dict[str, ServiceData] = {}
    for name, service in stack.services.items():
        data_by_service[name] = find_service_data(service, listing)
        spec = _build_migrated_spec(service, listing, machines, strangers)
        try:
            definition = builder.build_file(name, spec)["services"][name]
        except (InvalidRequest, NotFound) as error:
            raise InvalidRequest(f"service {stack.project}/{name}: {error.message}") from error
        definition.setdefault("x-dray", {})["on_restart"] = "replace"  # as under Swarm
        if name in ended:
            definition["profiles"] = [COMPLETED_SERVICES_PROFILE]
        if (
            "networks" not in definition and "network_mode" not in definition
        ):  # it reaches no other service
            definition["networks"] = {f"{name}-alone": {}}
            builder.top_level_sections.setdefault("networks", {})[f"{name}-alone"] = {}
        services[name] = definition
    configs = _extract_configs(builder.top_level_sections, listing)
    _declare_networks(builder.top_level_sections, stack, listing)
    _declare_volumes(builder.top_level_sections, stack, data_by_service)
    file = {"name": stack.project, "services": services, **builder.top_level_sections}
    return StackFiles(simplify_compose_file(file), configs)


def _build_migrated_spec(
    service: Json,
    listing: SwarmSnapshot,
    machines: Collection[SwarmNode],
    dray_only_nodes: Iterable[str],
) -> Json:
    """Return a service's spec, with its actual ports and constraints that keep it with its data."""
    spec = dict(get_object(service, "Spec"))
    endpoint = get_object(spec, "EndpointSpec")
    # Keep the ports that the Swarm assigned dynamically.
    if ports := get_objects(get_object(service, "Endpoint"), "Ports") or get_objects(
        endpoint, "Ports"
    ):
        spec["EndpointSpec"] = endpoint | {"Ports": ports}
    template = dict(get_object(spec, "TaskTemplate"))
    placement = dict(get_object(template, "Placement"))
    pins = build_data_constraints(service, listing)
    translated = translate_constraints([*(placement.get("Constraints") or ()), *pins], machines)
    data = find_service_data(service, listing)
    if data.is_node_local and len(data.node_ids) > 1 and not is_global_service(service):
        translated += [f"node.hostname != {node_name}" for node_name in dray_only_nodes]
    template["Placement"] = placement | {"Constraints": list(dict.fromkeys(translated))}
    spec["TaskTemplate"] = template
    return spec


# --- what services refer to ---


def _index_resource_names(listing: SwarmSnapshot) -> ResourceNamesBySection:
    by_section: dict[str, dict[str, str]] = {}
    sections = {
        "networks": listing.networks,
        "configs": listing.configs,
        "secrets": listing.secrets,
    }
    for section, entries in sections.items():
        names = by_section[section] = {}
        for entry in entries:
            name = get_resource_name(entry)
            names[get_string(entry, "ID") or get_string(entry, "Id")] = names[name] = name
    return by_section


def _build_project_names(stack: Stack, listing: SwarmSnapshot) -> ProjectResources:
    """Return the resources that the stack's services may use, by their keys in the file."""
    mounts = (
        mount
        for service in stack.services.values()
        for mount in get_objects(_get_container_spec(service), "Mounts")
        if get_string(mount, "Type") == "volume" and get_string(mount, "Source")
    )
    own_networks = [
        network for network in listing.networks if get_stack_name(network) == stack.name
    ]
    return ProjectResources(
        stack.project,
        {
            key: NetworkSpec(key, name)
            for key, name in _assign_compose_keys(stack, map(get_resource_name, own_networks))
        },
        {
            key: VolumeSpec(key, name)
            for key, name in _assign_compose_keys(stack, (m["Source"] for m in mounts))
        },
        {
            key: ConfigSpec(key, name)
            for key, name in _assign_compose_keys(stack, map(get_resource_name, listing.configs))
        },
        {
            key: SecretSpec(key, name)
            for key, name in _assign_compose_keys(stack, map(get_resource_name, listing.secrets))
        },
    )


def _get_container_spec(service: Json) -> Json:
    return get_object(get_object(get_object(service, "Spec"), "TaskTemplate"), "ContainerSpec")


def _assign_compose_keys(stack: Stack, names: Iterable[str]) -> Iterable[tuple[str, str]]:
    """Yield a Compose key for each full name, dropping the stack prefix unless that collides."""
    all_names = set(names)
    taken: set[str] = set()
    for name in sorted(
        all_names,
        key=lambda full_name: (bool(_INVALID_KEY_CHARACTERS.search(full_name)), full_name),
    ):
        short = name.removeprefix(f"{stack.name}_") if stack.name else name
        key = short if short not in all_names else name
        if _INVALID_KEY_CHARACTERS.search(key):
            key = _make_unique_key(
                _INVALID_KEY_CHARACTERS.sub("-", key).strip("-") or "data", taken
            )
        taken.add(key)
        yield key, name


def _make_unique_key(key: str, taken: Collection[str]) -> str:
    """Return a key that nothing else has."""
    return next(
        candidate
        for candidate in (key, *(f"{key}-{number}" for number in range(2, len(taken) + 3)))
        if candidate not in taken
    )


def _declare_networks(
    sections: Mapping[str, dict[str, Json]], stack: Stack, listing: SwarmSnapshot
) -> None:
    """Define the stack's own networks; others stay external unless internal or encrypted."""
    listed = {get_resource_name(network): network for network in listing.networks}
    entries = sections.get("networks", {})
    for key, entry in entries.items():
        name = entry.get("name", "")
        network = listed.get(name, {})
        definition: Json = {"internal": True} if network.get("Internal") else {}
        options = get_string_map(network, "Options")
        if _ENCRYPTED_OPTION in options:
            definition["driver_opts"] = {_ENCRYPTED_OPTION: options[_ENCRYPTED_OPTION] or "true"}
        if name and name != f"{stack.project}_{key}":
            definition["name"] = name
        is_own = bool(stack.name) and get_stack_name(network) == stack.name
        if is_own or not name or definition.keys() - {"name"}:
            entries[key] = definition


def _declare_volumes(
    sections: Mapping[str, dict[str, Json]],
    stack: Stack,
    data_by_service: Mapping[str, ServiceData],
) -> None:
    """Mark volumes with node-local data as external, so that none is recreated empty."""
    global_volumes = {
        name
        for service, data in data_by_service.items()
        if is_global_service(stack.services[service])
        for name in data.local_volumes
    }
    local = {
        name for data in data_by_service.values() if data.node_ids for name in data.local_volumes
    } - global_volumes
    entries = sections.get("volumes", {})
    for key, entry in entries.items():
        name = entry["name"]
        if name in local and not has_placeholders(name):
            entries[key] = {"external": True, "name": name}


def _extract_configs(
    sections: Mapping[str, dict[str, Json]], listing: SwarmSnapshot
) -> dict[str, bytes]:
    """Point the configs at files beside the Compose file, and return those files' contents."""
    listed = {get_resource_name(config): get_object(config, "Spec") for config in listing.configs}
    entries = sections.get("configs", {})
    contents = {}
    for key, entry in entries.items():
        spec = listed[entry["name"]]
        path = f"{_CONFIGS_DIRECTORY}/{key}"
        contents[path] = base64.b64decode(get_string(spec, "Data"))
        driver = get_string(get_object(spec, "Templating"), "Name")
        entries[key] = {"file": f"./{path}", **({"template_driver": driver} if driver else {})}
        if is_encrypted(contents[path]):  # in Swarm, only the container can have decrypted it
            entries[key]["x-dray"] = {"decrypt": False}
    return contents


def simplify_compose_file(file: Json) -> Json:
    """Return an equivalent but shorter Compose file."""
    services = {name: _simplify_service(service) for name, service in file["services"].items()}
    result = file | {"services": services}
    networks = result.get("networks", {})
    if networks.get("default") == {}:  # every file has it
        networks = {key: network for key, network in networks.items() if key != "default"}
    result["networks"] = {key: network or None for key, network in networks.items()}
    return {key: value for key, value in result.items() if value}


def _simplify_service(service: Json) -> Json:
    result: Json = {}
    for key, value in service.items():
        value = _format_readable_units(key, value)
        short = _SHORT_SYNTAX_CONVERTERS.get(key)
        result[key] = [short(item) for item in value] if short else value
    if result.get("stop_grace_period") == "10s":
        del result["stop_grace_period"]
    if networks := result.pop("networks", None):
        if any(networks.values()):
            result["networks"] = {key: options or None for key, options in networks.items()}
        elif list(networks) != ["default"]:
            result["networks"] = list(networks)
    is_job = result["deploy"].get("mode", "").endswith("-job")
    result["deploy"] = _drop_defaults(result["deploy"], {} if is_job else _DEFAULT_DEPLOY)
    return result


def _format_readable_units(key: str, value: Any) -> Any:
    """Rewrite durations, sizes and CPU counts in readable units."""
    if isinstance(value, dict) and key not in _FREEFORM_KEYS:
        return {name: _format_readable_units(name, item) for name, item in value.items()}
    if isinstance(value, list):
        return [
            _format_readable_units("", item) if isinstance(item, dict) else item for item in value
        ]
    if key in _DURATION_KEYS and isinstance(value, str):
        return format_duration(parse_duration(value))
    if key == "memory":
        return format_bytes(int(value)).removesuffix("iB").removesuffix("B")
    if key == "cpus":
        return format_cpus(parse_cpus(value))
    return value


_FREEFORM_KEYS: Final = frozenset({"environment", "labels", "sysctls", "driver_opts", "options"})
"""Maps with user-defined keys, which are left untouched."""


def _drop_defaults(values: Mapping[str, Any], defaults: Mapping[str, Any]) -> Json:
    """Return the values that differ from the defaults."""
    changed: Json = {}
    for key, value in values.items():
        if isinstance(value, dict) and isinstance(defaults.get(key), dict):
            value = _drop_defaults(value, defaults[key])
            if not value:
                continue
        if key not in defaults or value != defaults[key]:
            changed[key] = value
    return changed


# --- short forms ---


def _shorten_port(port: Json) -> Any:
    """Return a port in the short form `8080:80/udp`, if that can express it."""
    fields = {
        key: value
        for key, value in port.items()
        if (key, value) not in (("protocol", "tcp"), ("mode", "ingress"))
    }
    if not fields.keys() <= {"target", "published", "protocol"}:
        return fields
    protocol = f"/{fields['protocol']}" if "protocol" in fields else ""
    published = f"{fields['published']}:" if "published" in fields else ""
    return f"{published}{fields['target']}{protocol}"


def _shorten_mount(mount: Json) -> Any:
    """Return a volume mount in the short form `data:/data:ro`, if that can express it."""
    is_plain = mount.keys() <= {"type", "source", "target", "read_only"}
    if mount["type"] != "volume" or "source" not in mount or not is_plain:
        return mount
    if ":" in mount["target"]:
        return mount
    return f"{mount['source']}:{mount['target']}{':ro' if mount.get('read_only') else ''}"


def _make_file_mount_shortener(default_target: Callable[[str], str]) -> Callable[[Json], Any]:
    def short(reference: Json) -> Any:
        """Return a config or secret by its name alone, unless it has another place or mode."""
        fields = dict(reference)
        if fields.get("target") == default_target(fields["source"]):
            del fields["target"]
        mode = fields.pop("mode", _DEFAULT_FILE_MODE)
        if mode != _DEFAULT_FILE_MODE:
            fields["mode"] = f"{mode:04o}"
        return fields["source"] if list(fields) == ["source"] else fields

    return short


_SHORT_SYNTAX_CONVERTERS: Final[Mapping[str, Callable[[Json], Any]]] = {
    "ports": _shorten_port,
    "volumes": _shorten_mount,
    "configs": _make_file_mount_shortener(lambda name: f"/{name}"),
    "secrets": _make_file_mount_shortener(lambda name: name),
}
