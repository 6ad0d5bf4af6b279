"""Derives the support status of every key, and finds a config's keys that are not applied.

It also lists the values whose status differs from that of their key.

Docker network options that provide isolation or encryption are never ignored: that would silently
weaken security; other driver options are ignored. Their behaviour is defined in Docker's
`daemon/libnetwork/drivers/bridge` and `overlay`.

A key without a row is rejected, so that none is silently dropped.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from dray.compose.schema.keys import COMPOSE_FILE_TYPE, WINDOWS_ONLY_REASON
from dray.compose.schema.value_types import KeySupport, SupportStatus, ValueSupport, ValueType
from dray.compose.schema.xdray_keys import (
    MOUNT_KEYS,
    PROJECT_KEYS,
    RESOURCE_KEYS_BY_SECTION,
    RESOURCE_SECTIONS,
    SERVICE_KEYS,
    KeySpec,
    XDrayValueKind,
)
from dray.compose.types import KeyPath

_UNMANAGED_CONTAINER_REASON: Final = (
    "dray does not manage the other container, and it may be on another node"
)
_SUPPORTED: Final = KeySupport("")

_DRIVER_OPTS_PATH: Final = "networks.*.driver_opts"
_FALSE_STRINGS: Final = ("0", "f", "F", "false", "False", "FALSE")  # as Go reads a boolean
_BRIDGE_OPTION_PREFIX: Final = "com.docker.network.bridge."

_WILDCARD: Final = "*"
_LIST_ITEM_SEGMENT: Final = "[]"
_EXTENSION_PREFIX: Final = "x-"


def _unsupported_option(
    key: str, values: tuple[str, ...], reason: str, instead: str, neutral: tuple[str, ...] = ()
) -> ValueSupport:
    row = KeySupport(_DRIVER_OPTS_PATH, SupportStatus.UNSUPPORTED, reason, instead, neutral)
    return ValueSupport(_DRIVER_OPTS_PATH, values, row, key)


ENCRYPTED_OPTION: Final = ValueSupport(
    _DRIVER_OPTS_PATH,
    ("*",),  # any value turns it on, "false" too
    KeySupport(
        _DRIVER_OPTS_PATH, reason="the cluster must encrypt: `dray cluster network encrypt`"
    ),
    "encrypted",
)
UNSUPPORTED_SECURITY_OPTIONS: Final[tuple[ValueSupport, ...]] = (
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "enable_icc",
        _FALSE_STRINGS,
        "containers on the same network can reach each other",
        "give each service its own network",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "enable_ip_masquerade",
        _FALSE_STRINGS,
        "containers can reach whatever their node can reach",
        "write internal: true",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "gateway_mode_ipv4",
        ("isolated",),
        "the node is part of every network",
        "write internal: true",
    ),
    _unsupported_option(
        _BRIDGE_OPTION_PREFIX + "host_binding_ipv4",
        ("*",),
        "ports are published on the address given with each port",
        "write the address before each port: 127.0.0.1:8080:80",
        neutral=("0.0.0.0", ""),  # noqa: S104 - every address
    ),
)
"""By option and value."""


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
    blkio = "services.*.blkio_config."
    paths = [
        *(
            f"{section}.*"
            for section in ("services", "jobs", "networks", "volumes", "configs", "secrets")
        ),
        *(
            f"services.*.{key}"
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
    KeySupport("services.*.x-dray", reason="dray's service settings"),
    *_x_dray_key_support("services.*.x-dray", SERVICE_KEYS),
    KeySupport("services.*.volumes[].x-dray", reason="dray's settings of a bind mount"),
    *_x_dray_key_support("services.*.volumes[].x-dray", MOUNT_KEYS),
    KeySupport(
        "services.*.x-ports",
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


VALUE_SUPPORT_TABLE: Final[tuple[ValueSupport, ...]] = (
    _supported_values("services.*.deploy.mode", "global"),
    _supported_values("services.*.deploy.mode", "replicated-job global-job"),
    _supported_values("services.*.deploy.endpoint_mode", "dnsrr"),
    _supported_values("services.*.ports[]", "host", key="mode"),
    _supported_values("services.*.pull_policy", "build"),
    _unsupported_values(
        "networks.*.driver",
        "macvlan ipvlan host",
        "containers get no address on the node's network",
        "remove it, and publish ports or write network_mode: host",
    ),
    _supported_values("services.*.network_mode", "host none"),
    _supported_values("services.*.network_mode", "service:*"),
    _unsupported_values(
        "services.*.network_mode",
        "container:*",
        _UNMANAGED_CONTAINER_REASON,
        "use a service from this file, or use a network",
        is_vital=True,
    ),
    ValueSupport(
        "services.*.network_mode",
        ("*",),
        KeySupport(
            "services.*.network_mode",
            reason="the network of that name, as an external one under `networks:`",
        ),
    ),
    *(_supported_values(f"services.*.{key}", "service:*") for key in ("ipc", "pid")),
    *(
        _unsupported_values(
            f"services.*.{key}",
            "container:*",
            _UNMANAGED_CONTAINER_REASON,
            f"use a service from this file, or remove {key}",
        )
        for key in ("ipc", "pid")
    ),
    _supported_values("services.*.volumes[]", "tmpfs image", key="type"),
    _unsupported_values(
        "services.*.volumes[]",
        "npipe",
        WINDOWS_ONLY_REASON,
        "use a bind mount",
        key="type",
    ),
    _unsupported_values(
        "services.*.volumes[]",
        "cluster",
        "dray has no CSI volumes",
        "use a volume with a driver",
        key="type",
    ),
    ENCRYPTED_OPTION,
    *UNSUPPORTED_SECURITY_OPTIONS,
)
"""Values that are treated or documented apart from their key; the first match wins."""


@dataclass(slots=True)
class _TrieNode:
    """A node of the table's trie: a key's row, its value rows, and the keys below it."""

    support: KeySupport | None = None
    value_overrides: list[ValueSupport] = field(default_factory=list)
    children: dict[str, _TrieNode] = field(default_factory=dict)

    def insert_path(self, path: str) -> _TrieNode:
        """Return the branch of a table path, made when it is missing."""
        branch = self
        for step in path.replace(_LIST_ITEM_SEGMENT, f".{_LIST_ITEM_SEGMENT}").split("."):
            branch = branch.children.setdefault(step, _TrieNode())
        return branch

    def child(self, step: str | int) -> _TrieNode | None:
        """Return the branch below for a key or an index of a file."""
        if isinstance(step, int):
            return self.children.get(_LIST_ITEM_SEGMENT)
        return self.children.get(step) or self.children.get(_WILDCARD)


def _build_trie() -> _TrieNode:
    root = _TrieNode()
    for row in KEY_SUPPORT_TABLE:
        root.insert_path(row.path).support = row
    for value_row in VALUE_SUPPORT_TABLE:
        root.insert_path(value_row.path).value_overrides.append(value_row)
    return root


_SUPPORT_TRIE: Final = _build_trie()
_UNKNOWN_KEY_SUPPORT: Final = KeySupport(
    "", SupportStatus.UNSUPPORTED, reason="dray does not know this key", alternative="remove it"
)
_OTHER_EXTENSION_SUPPORT: Final = KeySupport(
    "x-*", SupportStatus.IGNORED, reason="dray reads no such extension here"
)


@dataclass(frozen=True, slots=True)
class UnappliedKey:
    """A key of a file that is unsupported, ignored or unknown.

    Attributes:
        support: Its treatment.
    """

    path: KeyPath
    support: KeySupport

    @property
    def is_unsupported(self) -> bool:
        """Whether the key is unsupported; otherwise it is accepted without effect."""
        return self.support.status is not SupportStatus.IGNORED

    @property
    def is_unknown(self) -> bool:
        """Whether the table has no such key."""
        return self.support is _UNKNOWN_KEY_SUPPORT

    @property
    def message(self) -> str:
        """What is wrong with the key, or why it has no effect."""
        if self.is_unsupported:
            return f"is not supported: {self.support.reason}"
        return f"has no effect: {self.support.reason}"

    @property
    def ignored_message(self) -> str:
        """The warning for a key that --allow-ignored drops."""
        return f"is ignored: {self.support.reason}"

    @property
    def hint(self) -> str:
        """What to do."""
        return self.support.alternative


def unknown_key_at(path: KeyPath) -> UnappliedKey:
    """Return the finding for an unknown or unread key."""
    return UnappliedKey(path, _UNKNOWN_KEY_SUPPORT)


def find_key_support(path: KeyPath) -> KeySupport | None:
    """Return the treatment of a file's path: its own row, or that of the nearest key above it."""
    branch, row = _SUPPORT_TRIE, None
    for step in path:
        if (
            isinstance(step, str)
            and step.startswith(_EXTENSION_PREFIX)
            and step not in branch.children
        ):
            return _OTHER_EXTENSION_SUPPORT
        child = branch.child(step)
        if child is None:
            return row if row is not None and not branch.children else None
        branch, row = child, child.support or row
    return row


def find_unapplied_keys(config: Mapping[str, object]) -> list[UnappliedKey]:
    """Return every unsupported, ignored or unknown key of a config, in the file's order.

    Nothing below a refused or meaningless key is listed again.
    """
    return list(_check_children(config, (), _SUPPORT_TRIE))


def _check_children(value: object, path: KeyPath, branch: _TrieNode) -> Iterator[UnappliedKey]:
    """Yield the findings among the keys or items of a value."""
    if isinstance(value, dict):
        for key, child in value.items():
            yield from _check_key(child, (*path, str(key)), branch)
    elif isinstance(value, list):
        for index, child in enumerate(value):
            yield from _check_key(child, (*path, index), branch)


def _check_key(value: object, path: KeyPath, parent: _TrieNode) -> Iterator[UnappliedKey]:
    """Yield the findings at and below one key."""
    step = path[-1]
    branch = parent.children.get(_LIST_ITEM_SEGMENT if isinstance(step, int) else step)
    if branch is None and isinstance(step, str):
        if step.startswith(_EXTENSION_PREFIX):
            return  # a YAML anchor, or for another tool; `near_misses` finds dray's own
        branch = parent.children.get(_WILDCARD)
    if branch is None:
        yield UnappliedKey(path, _UNKNOWN_KEY_SUPPORT)
        return
    override = (
        _find_value_support(value, branch.value_overrides) if branch.value_overrides else None
    )
    if override is not None and override.key:
        # An item of a list, such as a mount, is refused as a whole; of other mappings one key.
        rejects_item = (
            isinstance(step, int) and override.support.status is not SupportStatus.IGNORED
        )
        options = () if rejects_item else _check_options(value, path, branch.value_overrides)
        yield from options
        if options:
            return
        if override.support.status is SupportStatus.SUPPORTED and isinstance(value, dict):
            others = (str(key) for key in value if key != override.key)
            if branch.support is not None and branch.support.status is SupportStatus.IGNORED:
                yield from (UnappliedKey((*path, key), branch.support) for key in others)
                return
        override = override if rejects_item else None
    row = branch.support if override is None else override.support
    if row is not None and _should_report(value, row):
        yield UnappliedKey(path, row)
    elif branch.children and override is None:
        yield from _check_children(value, path, branch)


def _check_options(
    value: object, path: KeyPath, rows: list[ValueSupport]
) -> tuple[UnappliedKey, ...]:
    """Return the findings for individual keys of a mapping whose other keys are accepted."""
    options = value if isinstance(value, dict) else {}
    return tuple(
        UnappliedKey((*path, row.key), row.support)
        for row in rows
        if _matches_value_support(value, row) and _should_report(options[row.key], row.support)
    )


def _should_report(value: object, row: KeySupport) -> bool:
    """Return whether a value asks for something that dray does not do."""
    return row.status is not SupportStatus.SUPPORTED and not any(
        _is_same_value(value, neutral) for neutral in row.harmless_values
    )


def _is_same_value(value: object, other: object) -> bool:
    return value == other and isinstance(value, bool) is isinstance(other, bool)


def _find_value_support(value: object, rows: list[ValueSupport]) -> ValueSupport | None:
    return next((row for row in rows if _matches_value_support(value, row)), None)


def _matches_value_support(value: object, row: ValueSupport) -> bool:
    if row.key:
        if not isinstance(value, dict) or row.key not in value:
            return False
        value = "" if value[row.key] is None else value[row.key]
    if value is None:
        return False
    text = str(value)
    return any(
        text.startswith(value[:-1]) if value.endswith(_WILDCARD) else text == value
        for value in row.values
    )
