"""Defines the items that an admin can allow a tenant, and matches them against what it needs."""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Sequence
from typing import Final

from dray.errors import InvalidRequest
from dray.images import is_reference, is_sent, repository_of
from dray.views import Role, User

ALLOWANCES_MAX: Final = 100
_ITEM_LENGTH_MAX: Final = 300

FLAG_ITEMS: Final = frozenset(
    {"blkio_config", "build", "cpu_realtime", "gpus", "oom_kill_disable", "port_takeover",
     "preempt", "privileged"}
)  # fmt: skip
"""Items without a value."""

VALUE_ITEMS: Final = frozenset(
    {"affinity", "alias", "annotation", "cap_add", "cgroup", "cgroup_parent", "cpu_shares",
     "device", "device_cgroup_rule", "docker_socket", "host_path", "image", "image_mount",
     "ip_address", "ipc", "log_driver", "log_option", "mac_address", "mount_option",
     "network_driver", "network_mode", "network_option", "oom_score_adj", "pid", "port",
     "priority", "prometheus", "runtime", "security_opt", "storage_opt", "sysctl", "toleration",
     "ulimit", "userns_mode", "uts", "volume_driver", "volume_option"}
)  # fmt: skip
"""Items of the form NAME=VALUE; the value `*` matches any."""

_PORTS_PATTERN: Final = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?")


def check_allowances(user: User) -> None:
    """Refuse allowances that could never match, so that a typo is noticed.

    Raises:
        InvalidRequest: One is malformed, there are too many, or the user is not a tenant.
    """
    if user.allowed and user.role is not Role.TENANT:
        raise InvalidRequest("--allow is for tenants; the policy does not restrict other roles")
    if len(user.allowed) > ALLOWANCES_MAX:
        raise InvalidRequest(f"a tenant can be allowed at most {ALLOWANCES_MAX} items")
    for item in user.allowed:
        if problem := _find_problem(item):
            raise InvalidRequest(f"cannot allow {item[:100]!r}", hint=problem)


def _find_problem(item: str) -> str:
    name, separator, value = item.partition("=")
    if len(item) > _ITEM_LENGTH_MAX or not item.isprintable():
        return f"an item has at most {_ITEM_LENGTH_MAX} printable characters"
    if name in FLAG_ITEMS:
        return f"write {name}, without a value" if separator else ""
    if name not in VALUE_ITEMS:
        return f"the items are: {', '.join(sorted(FLAG_ITEMS | VALUE_ITEMS))}"
    if not value:
        return f"write {name}=VALUE, or '{name}=*' for any value"
    return "" if value == "*" else _find_value_problem(name, value)


def _find_value_problem(name: str, value: str) -> str:
    if name == "port" and not _parse_ports(value):
        return "write port=80 or port=80-89"
    if name == "host_path" and (not value.startswith("/") or "*" in value):
        return "write one absolute path, as in host_path=/srv/media or host_path=/srv/media:ro"
    if name == "image" and ":" in value.rpartition("/")[2]:
        return "write a repository without a tag, as in image=nginx or 'image=example.com/base/*'"
    return ""


def is_allowed(item: str, allowed: Iterable[str]) -> bool:
    """Return whether one of a tenant's allowances covers an item; none covers the empty one."""
    name, _, value = item.partition("=")
    parts = (allowance.partition("=") for allowance in allowed)
    return bool(item) and any(
        key == name and _covers(name, granted, value) for key, _, granted in parts
    )


def _covers(name: str, granted: str, value: str) -> bool:
    if granted in ("*", value):
        return True
    match name:
        case "cap_add":
            return normalize_capability(granted) == value
        case "host_path":
            # Never a path below: the tenant could make it a symbolic link, which Docker follows.
            path = granted.removesuffix(":ro").rstrip("/") or "/"
            return value == f"{path}:ro" or (value == path and not granted.endswith(":ro"))
        case "image":
            return fnmatch.fnmatchcase(value, repository_of(granted))
        case "port":
            ports, wanted = _parse_ports(granted), _parse_ports(value)
            return bool(wanted) and wanted[0] in ports and wanted[-1] in ports
        case _:
            return False


def _parse_ports(text: str) -> Sequence[int]:
    match = _PORTS_PATTERN.fullmatch(text)
    return range(int(match[1]), int(match[2] or match[1]) + 1) if match else ()


def normalize_capability(name: str) -> str:
    """Return a capability in upper case and without `CAP_`; Docker accepts all spellings."""
    return name.upper().removeprefix("CAP_")


def normalize_item(item: str) -> str:
    """Return the spelling of an item that refusals use."""
    name, _, value = item.partition("=")
    if value in ("", "*"):
        return item
    match name:
        case "cap_add":
            value = normalize_capability(value)
        case "host_path":
            path = value.removesuffix(":ro")
            value = (path.rstrip("/") or "/") + value.removeprefix(path)
        case "image":
            value = repository_of(value)
    return f"{name}={value}"


def may_use_node_image(tenant: User, reference: str) -> bool:
    """Return whether a tenant may use an image from the nodes' cache, or with their login."""
    if not is_reference(reference) or is_sent(reference):
        return False
    return is_allowed(f"image={repository_of(reference)}", tenant.allowed)
