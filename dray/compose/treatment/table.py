"""Derives the support status of every key from the tables of Compose keys and `x-dray` keys.

It also lists the values whose status differs from that of their key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from dray.compose.schema.keys import COMPOSE_FILE_TYPE, WINDOWS_ONLY_REASON, ValueType
from dray.compose.schema.xdray_keys import (
    MOUNT_KEYS,
    PROJECT_KEYS,
    RESOURCE_KEYS_BY_SECTION,
    RESOURCE_SECTIONS,
    SERVICE_KEYS,
    KeySpec,
    XDrayValueKind,
)
from dray.compose.treatment.kinds import KeySupport, SupportStatus, ValueSupport
from dray.compose.treatment.network_security import ENCRYPTED_OPTION, UNSUPPORTED_SECURITY_OPTIONS

__all__ = ["KEY_SUPPORT_TABLE", "VALUE_SUPPORT_TABLE"]

_SERVICE_PATH_PREFIX: Final = "services.*."
_UNMANAGED_CONTAINER_REASON: Final = (
    "dray does not manage the other container, and it may be on another node"
)
_SUPPORTED: Final = KeySupport("")


def _derive_key_support(
    value_type: ValueType, prefix: str, inherited: KeySupport
) -> Iterator[KeySupport]:
    """Yield a row for each key below a type; keys below an unsupported key inherit its status."""
    for name, inner in (value_type.fields or {}).items():
        row = replace(inner.support or inherited, path=f"{prefix}.{name}" if prefix else name)
        yield row
        is_supported = row.status is SupportStatus.SUPPORTED
        yield from _derive_key_support(
            inner, row.path, _SUPPORTED if is_supported else replace(row, harmless_values=())
        )
    if value_type.values is not None:
        yield from _derive_key_support(value_type.values, f"{prefix}.*", inherited)
    if value_type.items is not None:
        yield from _derive_key_support(value_type.items, f"{prefix}[]", inherited)


def _canonical_only_key_support() -> list[KeySupport]:
    """Return rows for entries and list items, and for keys that only a canonical config has."""
    blkio = _SERVICE_PATH_PREFIX + "blkio_config."
    paths = [
        *(
            f"{section}.*"
            for section in ("services", "jobs", "networks", "volumes", "configs", "secrets")
        ),
        *(
            _SERVICE_PATH_PREFIX + key
            for key in ("networks.*", "networks.default", "ports[]", "volumes[]")
        ),
        "secrets.*.content",
        # Docker Compose prints these with a capital.
        *(f"{blkio}weight_device[].{key}" for key in ("Path", "Weight")),
        *(
            f"{blkio}device_{limit}[].{key}"
            for limit in ("read_bps", "read_iops", "write_bps", "write_iops")
            for key in ("Path", "Rate")
        ),
    ]
    return [KeySupport(path) for path in paths]


def _x_dray_key_support(prefix: str, key_specs: Iterable[KeySpec]) -> list[KeySupport]:
    """Return one row per `x-dray` key, including nested keys."""
    rows: list[KeySupport] = []
    for key_spec in key_specs:
        path = f"{prefix}.{key_spec.name}"
        rows.append(KeySupport(path, reason=key_spec.description))
        rows += _x_dray_key_support(
            f"{path}[]" if key_spec.kind is XDrayValueKind.STRING_OR_MAPPING_LIST else path,
            key_spec.nested_keys,
        )
    return rows


KEY_SUPPORT_TABLE: Final[tuple[KeySupport, ...]] = (
    *_derive_key_support(COMPOSE_FILE_TYPE, "", _SUPPORTED),
    *_canonical_only_key_support(),
    KeySupport("x-dray", reason="dray's project settings"),
    *_x_dray_key_support("x-dray", PROJECT_KEYS),
    *(
        row
        for section in RESOURCE_SECTIONS
        for row in (
            KeySupport(f"{section}.*.x-dray", reason="dray's settings"),
            *_x_dray_key_support(f"{section}.*.x-dray", RESOURCE_KEYS_BY_SECTION[section]),
        )
    ),
    KeySupport(_SERVICE_PATH_PREFIX + "x-dray", reason="dray's service settings"),
    *_x_dray_key_support(_SERVICE_PATH_PREFIX + "x-dray", SERVICE_KEYS),
    KeySupport(_SERVICE_PATH_PREFIX + "volumes[].x-dray", reason="dray's settings of a bind mount"),
    *_x_dray_key_support(_SERVICE_PATH_PREFIX + "volumes[].x-dray", MOUNT_KEYS),
    KeySupport(
        _SERVICE_PATH_PREFIX + "x-ports",
        reason="Uncloud's form of x-dray.ingress; with @host, of ports in mode host",
    ),
)
"""Every key."""


def _supported_values(path: str, values: str, *, key: str = "") -> ValueSupport:
    return ValueSupport(path, tuple(values.split()), KeySupport(path), key)


def _unsupported_values(
    path: str, values: str, reason: str, instead: str, *, key: str = "", is_vital: bool = False
) -> ValueSupport:
    row = KeySupport(path, SupportStatus.UNSUPPORTED, reason, instead, (), is_vital)
    return ValueSupport(path, tuple(values.split()), row, key)


_SINGLE_GPU_REASON: Final = "without a number, a container gets one GPU"

VALUE_SUPPORT_TABLE: Final[tuple[ValueSupport, ...]] = (
    _supported_values(_SERVICE_PATH_PREFIX + "deploy.mode", "global"),
    _supported_values(_SERVICE_PATH_PREFIX + "deploy.mode", "replicated-job global-job"),
    _supported_values(_SERVICE_PATH_PREFIX + "deploy.endpoint_mode", "dnsrr"),
    _supported_values(_SERVICE_PATH_PREFIX + "ports[]", "host", key="mode"),
    _supported_values(_SERVICE_PATH_PREFIX + "pull_policy", "build"),
    _unsupported_values(
        "networks.*.driver",
        "macvlan ipvlan host",
        "containers get no address on the node's network",
        "remove it, and publish ports or write network_mode: host",
    ),
    _supported_values(_SERVICE_PATH_PREFIX + "network_mode", "host none"),
    _supported_values(_SERVICE_PATH_PREFIX + "network_mode", "service:*"),
    _unsupported_values(
        _SERVICE_PATH_PREFIX + "network_mode",
        "container:*",
        _UNMANAGED_CONTAINER_REASON,
        "use a service from this file, or use a network",
        is_vital=True,
    ),
    ValueSupport(
        _SERVICE_PATH_PREFIX + "network_mode",
        ("*",),
        KeySupport(
            _SERVICE_PATH_PREFIX + "network_mode",
            reason="the network of that name, as an external one under `networks:`",
        ),
    ),
    *(_supported_values(_SERVICE_PATH_PREFIX + key, "service:*") for key in ("ipc", "pid")),
    *(
        _unsupported_values(
            _SERVICE_PATH_PREFIX + key,
            "container:*",
            _UNMANAGED_CONTAINER_REASON,
            f"use a service from this file, or remove {key}",
        )
        for key in ("ipc", "pid")
    ),
    _supported_values(_SERVICE_PATH_PREFIX + "volumes[]", "tmpfs image", key="type"),
    _unsupported_values(
        _SERVICE_PATH_PREFIX + "volumes[]",
        "npipe",
        WINDOWS_ONLY_REASON,
        "use a bind mount",
        key="type",
    ),
    _unsupported_values(
        _SERVICE_PATH_PREFIX + "volumes[]",
        "cluster",
        "dray has no CSI volumes",
        "use a volume with a driver",
        key="type",
    ),
    *(
        ValueSupport(
            path,
            ("-1", "all"),
            KeySupport(path, SupportStatus.IGNORED, _SINGLE_GPU_REASON),
            "count",
        )
        for path in (
            _SERVICE_PATH_PREFIX + "gpus[]",
            _SERVICE_PATH_PREFIX + "deploy.resources.reservations.devices[]",
        )
    ),
    ENCRYPTED_OPTION,
    *UNSUPPORTED_SECURITY_OPTIONS,
)
"""Values that are treated or documented apart from their key; the first match wins."""
