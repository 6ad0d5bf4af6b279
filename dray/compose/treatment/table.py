"""Derives the support status of every key from the tables of Compose keys and `x-dray` keys.

It also lists the values whose status differs from that of their key.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from dray.compose.schema.keys import COMPOSE, WINDOWS_ONLY, ValueType
from dray.compose.schema.xdray_keys import PROJECT_KEYS, SERVICE_KEYS, KeySpec, Kind
from dray.compose.treatment.kinds import KeySupport, Treatment, ValueSupport
from dray.compose.treatment.network_security import NETWORK_SECURITY_ROWS

__all__ = ["ROWS", "VALUE_ROWS"]

_SERVICE: Final = "services.*."
_UNMANAGED_CONTAINER: Final = (
    "dray does not manage the other container, and it may be on another node"
)
_SUPPORTED: Final = KeySupport("")


def _key_rows(kind: ValueType, prefix: str, inherited: KeySupport) -> Iterator[KeySupport]:
    """Yield a row for each key below a type; keys below an unsupported key inherit its status."""
    for name, inner in (kind.fields or {}).items():
        row = replace(inner.support or inherited, path=f"{prefix}.{name}" if prefix else name)
        yield row
        is_supported = row.treatment is Treatment.HONOURED
        yield from _key_rows(
            inner, row.path, _SUPPORTED if is_supported else replace(row, neutral=())
        )
    if kind.values is not None:
        yield from _key_rows(kind.values, f"{prefix}.*", inherited)
    if kind.items is not None:
        yield from _key_rows(kind.items, f"{prefix}[]", inherited)


def _canonical_rows() -> list[KeySupport]:
    """Return rows for entries and list items, and for keys that only a canonical config has."""
    blkio = _SERVICE + "blkio_config."
    paths = [
        *(
            f"{section}.*"
            for section in ("services", "jobs", "networks", "volumes", "configs", "secrets")
        ),
        *(_SERVICE + key for key in ("networks.*", "networks.default", "ports[]", "volumes[]")),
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


def _x_dray_rows(below: str, words: Iterable[KeySpec]) -> list[KeySupport]:
    """Return one row per `x-dray` key, including nested keys."""
    rows: list[KeySupport] = []
    for word in words:
        path = f"{below}.{word.name}"
        rows.append(KeySupport(path, reason=word.means))
        rows += _x_dray_rows(f"{path}[]" if word.kind is Kind.RULES else path, word.words)
    return rows


ROWS: Final[tuple[KeySupport, ...]] = (
    *_key_rows(COMPOSE, "", _SUPPORTED),
    *_canonical_rows(),
    KeySupport("x-dray", reason="what dray adds to Compose"),
    *_x_dray_rows("x-dray", PROJECT_KEYS),
    KeySupport(_SERVICE + "x-dray", reason="what dray adds"),
    *_x_dray_rows(_SERVICE + "x-dray", SERVICE_KEYS),
    KeySupport(
        _SERVICE + "x-ports",
        reason="Uncloud's form of x-dray.ingress; with @host, of ports in mode host",
    ),
)
"""Every key."""


def _supported_values(path: str, values: str, *, key: str = "") -> ValueSupport:
    return ValueSupport(path, tuple(values.split()), KeySupport(path), key)


def _refused_values(
    path: str, values: str, reason: str, instead: str, *, key: str = "", is_vital: bool = False
) -> ValueSupport:
    row = KeySupport(path, Treatment.REFUSED, reason, instead, (), is_vital)
    return ValueSupport(path, tuple(values.split()), row, key)


_ONE_GPU: Final = "without a number, a container gets one GPU"

VALUE_ROWS: Final[tuple[ValueSupport, ...]] = (
    _supported_values(_SERVICE + "deploy.mode", "global"),
    _supported_values(_SERVICE + "deploy.mode", "replicated-job global-job"),
    _supported_values(_SERVICE + "deploy.endpoint_mode", "dnsrr"),
    _supported_values(_SERVICE + "ports[]", "host", key="mode"),
    _supported_values(_SERVICE + "pull_policy", "build"),
    _refused_values(
        "networks.*.driver",
        "macvlan ipvlan host",
        "containers have no address in the network of their node",
        "remove it, and publish ports or write network_mode: host",
    ),
    _supported_values(_SERVICE + "network_mode", "host none"),
    _supported_values(_SERVICE + "network_mode", "service:*"),
    _refused_values(
        _SERVICE + "network_mode",
        "container:*",
        _UNMANAGED_CONTAINER,
        "name a service of the file, or use a network",
        is_vital=True,
    ),
    ValueSupport(
        _SERVICE + "network_mode",
        ("*",),
        KeySupport(
            _SERVICE + "network_mode",
            reason="the network of that name, as an external one under `networks:`",
        ),
    ),
    *(_supported_values(_SERVICE + key, "service:*") for key in ("ipc", "pid")),
    *(
        _refused_values(
            _SERVICE + key,
            "container:*",
            _UNMANAGED_CONTAINER,
            f"name a service of the file, or remove {key}",
        )
        for key in ("ipc", "pid")
    ),
    _supported_values(_SERVICE + "volumes[]", "tmpfs image", key="type"),
    _refused_values(_SERVICE + "volumes[]", "npipe", WINDOWS_ONLY, "use a bind mount", key="type"),
    _refused_values(
        _SERVICE + "volumes[]",
        "cluster",
        "dray has no CSI volumes",
        "use a volume with a driver",
        key="type",
    ),
    *(
        ValueSupport(
            path, ("-1", "all"), KeySupport(path, Treatment.MEANINGLESS, _ONE_GPU), "count"
        )
        for path in (_SERVICE + "gpus[]", _SERVICE + "deploy.resources.reservations.devices[]")
    ),
    *NETWORK_SECURITY_ROWS,
)
"""Values that are treated or documented apart from their key; the first match wins."""
