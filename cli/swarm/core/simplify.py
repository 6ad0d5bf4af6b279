"""Simplifies a generated Compose file: drops defaults and uses short forms and readable units.

The meaning of the file does not change.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, Final

from dray.docker_api.core.values import Json
from dray.units import format_bytes, format_cpus, format_duration, parse_cpus, parse_duration

__all__ = ["simplify_compose_file"]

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
    "restart_policy": {"condition": "any", "delay": "5s", "window": "0s"},
    "update_config": _DEFAULT_UPDATE_CONFIG,
    "rollback_config": _DEFAULT_UPDATE_CONFIG,
}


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
