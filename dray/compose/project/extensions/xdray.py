"""Validates and converts the `x-dray` sections of a service and of the project.

Validation is strict: unknown keys, wrong types, out-of-range values, and keys that contradict each
other or the service are errors with a source position.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.compose.project.extensions.autoscale import autoscale
from dray.compose.project.extensions.canary import canary
from dray.compose.project.extensions.schedule import timing_from_x_dray
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import (
    KEY,
    LIST_LENGTH_MAX,
    PROJECT_KEYS,
    SERVICE_KEYS,
    KeySpec,
    Kind,
)
from dray.errors import DrayError
from dray.model import (
    GPU_MILLIS_WHOLE,
    Affinity,
    AffinityTarget,
    GpuRequest,
    PackingPolicy,
    RebalanceMode,
    ResourceReservations,
    ServiceExtensions,
    SessionAffinity,
    StringMap,
    TaintEffect,
    Toleration,
    VolumeLoss,
)
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.units import parse_bytes

__all__ = [
    "KEY",
    "ProjectExtensions",
    "check",
    "project_extensions",
    "reservations",
    "service_extensions",
    "suggestion",
    "wants_engine_socket",
]

_NUMBER_PATTERN: Final = re.compile(r"-?[0-9]{1,9}(\.[0-9]{1,9})?", re.ASCII)
_PACKING_POLICIES: Final = {"binpack": PackingPolicy.BINPACK, "spread": PackingPolicy.SPREAD}
_TAINT_EFFECTS: Final = {
    "": TaintEffect.NO_SCHEDULE,
    "no_schedule": TaintEffect.NO_SCHEDULE,
    "no_execute": TaintEffect.NO_EXECUTE,
}
_REBALANCE_MODES: Final = {mode.name.lower(): mode for mode in RebalanceMode}
_AFFINITY_TARGETS: Final = {
    "service": AffinityTarget.SERVICE,
    "service_label": AffinityTarget.SERVICE_LABEL,
    "node_label": AffinityTarget.NODE_LABEL,
}


@dataclass(frozen=True, slots=True)
class ProjectExtensions:
    """The project's `x-dray` settings: packing policy, gang scheduling and labels."""

    policy: PackingPolicy = PackingPolicy.INHERIT
    gang: bool = False
    labels: StringMap = ()


def project_extensions(cursor: ConfigCursor) -> ProjectExtensions:
    """Convert the top-level `x-dray` section."""
    cursor.mark()
    if not check(cursor, PROJECT_KEYS):
        return ProjectExtensions()
    return ProjectExtensions(
        policy=_PACKING_POLICIES.get(cursor.at("policy").text(), PackingPolicy.INHERIT),
        gang=cursor.at("gang").flag(),
        labels=cursor.at("labels").pairs(),
    )


def service_extensions(service: ConfigCursor) -> ServiceExtensions:
    """Convert a service's `x-dray`; return the defaults if any part is invalid."""
    cursor = service.at(KEY)
    cursor.mark()
    if not cursor.is_given or not check(cursor, SERVICE_KEYS):
        return ServiceExtensions()
    timing = timing_from_x_dray(cursor.at("schedule"))
    extensions = ServiceExtensions(
        singleton=cursor.at("singleton").flag(),
        priority=cursor.at("priority").whole(),
        preempt=cursor.at("preempt").flag(),
        policy=_PACKING_POLICIES.get(cursor.at("policy").text(), PackingPolicy.INHERIT),
        affinities=(
            *_convert_affinities(cursor.at("affinity"), is_anti=False),
            *_convert_affinities(cursor.at("anti_affinity"), is_anti=True),
        ),
        tolerations=tuple(_convert_toleration(item) for item in cursor.at("tolerations").items()),
        volume_loss=VolumeLoss[(cursor.at("volume_loss").text() or "wait").upper()],
        session_affinity=SessionAffinity[(cursor.at("session_affinity").text() or "none").upper()],
        schedule=timing.schedule,
        schedule_timezone=timing.timezone,
        unavailable_max=cursor.at("unavailable_max").maybe_integer(),
        autoscale=autoscale(cursor.at("autoscale")),
        rebalance=_REBALANCE_MODES.get(cursor.at("rebalance").text()),
        overlap=timing.overlap,
        missed=timing.missed,
        canary=canary(cursor),
        failover_delay_s=cursor.at("failover_delay").maybe_duration(),
    )
    _check_consistency(service, cursor, extensions)
    return extensions


def reservations(service: ConfigCursor, base: ResourceReservations) -> ResourceReservations:
    """Return the reservations with what `x-dray` adds: disk, and which GPUs.

    Call it after `service_extensions`, which validates the keys; nothing is added if one is
    invalid.
    """
    cursor = service.at(KEY)
    if not cursor.is_given or cursor.path in cursor.sheet.above_noted:
        return base
    disk, gpu = cursor.at("disk"), cursor.at("gpu")
    result = replace(base, disk_bytes=_parse_size(disk) or 0) if disk.is_given else base
    if not gpu.is_given:
        return result
    known = base.gpu.count if base.gpu is not None else None
    count = gpu.at("count").whole(known or 1)
    if known is not None and count != known:
        gpu.at("count").problem(
            f"conflicts with gpus or devices, which request {known}", "keep one of them"
        )
    fraction = gpu.at("fraction")
    millis = round(fraction.ratio(1.0) * GPU_MILLIS_WHOLE)
    if count > 1 and millis < GPU_MILLIS_WHOLE:
        fraction.problem("a fraction only works for one GPU", "request one GPU, or remove fraction")
    return replace(result, gpu=GpuRequest(count, millis, gpu.at("models").texts()))


def wants_engine_socket(service: ConfigCursor) -> bool:
    """Return whether the service asks for the node's Docker socket instead of the cluster's.

    Call it after `service_extensions`, which validates the keys.
    """
    return service.at(KEY, "docker_socket").value == "engine"


# ---- validation ----------------------------------------------------------------------------------


def check(cursor: ConfigCursor, key_specs: tuple[KeySpec, ...]) -> bool:
    """Validate a mapping against key definitions; record errors and return whether it is valid."""
    before = len(cursor.sheet.problems)
    if not cursor.is_given:
        return True
    if not isinstance(cursor.value, Mapping):
        cursor.problem("must be a mapping")
        return False
    known = {key_spec.name: key_spec for key_spec in key_specs}
    for key, value in cursor.entries():
        if cursor.sheet.is_full:
            return False  # suggestions are slow to compute
        key_spec = known.get(key)
        if key_spec is None:
            value.problem("is not a key of x-dray", suggestion(key, known))
        elif value.is_given:
            _check_value(value, key_spec)
        else:
            value.problem("has no value", "write one, or remove the line")
    for key_spec in key_specs:
        if key_spec.required and not cursor.at(key_spec.name).is_given:
            cursor.problem(f"needs {key_spec.name}", key_spec.means)
    return len(cursor.sheet.problems) == before


def suggestion(key: str, known: Mapping[str, object]) -> str:
    """Return "did you mean …?", or the list of valid keys."""
    matches = difflib.get_close_matches(key.lower().replace("-", "_"), known, n=1, cutoff=0.6)
    return f"did you mean {matches[0]}?" if matches else "valid names: " + ", ".join(known)


def _check_value(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    value = cursor.value
    match key_spec.kind:
        case Kind.FLAG:
            if not isinstance(value, bool) and value not in ("true", "false"):
                cursor.problem(f"must be true or false, not {value!r}")
        case Kind.WHOLE | Kind.NUMBER:
            _check_number(cursor, key_spec)
        case Kind.CHOICE:
            if value not in key_spec.choices:
                cursor.problem(
                    f"{value!r} is not a valid choice", f"write {' or '.join(key_spec.choices)}"
                )
        case Kind.TEXT:
            if not isinstance(value, str) or not value:
                cursor.problem(f"must be a string, not {value!r}")
        case Kind.SIZE:
            _parse_size(cursor)
        case Kind.TEXTS:
            _check_string_list(cursor)
        case Kind.WHOLES:
            _check_integer_list(cursor, key_spec)
        case Kind.LABELS:
            _check_labels(cursor)
        case Kind.MAPPING:
            check(cursor, key_spec.words)
        case Kind.TEXT_OR_MAPPING:
            if isinstance(value, Mapping):
                check(cursor, key_spec.words)
            elif not isinstance(value, str):
                cursor.problem(f"must be a string or a mapping, not {value!r}")
        case Kind.RULES:
            _check_rule_list(cursor, key_spec)


def _check_number(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    value = _to_number(cursor.value)
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer and (key_spec.kind is not Kind.NUMBER or not isinstance(value, float)):
        kind = "a number" if key_spec.kind is Kind.NUMBER else "an integer"
        cursor.problem(f"must be {kind}, not {cursor.value!r}")
    elif not key_spec.low <= value <= key_spec.high:  # type: ignore[operator]
        cursor.problem(f"{value} is outside {key_spec.low:g} to {key_spec.high:g}")


def _to_number(value: object) -> object:
    """Convert a numeric string to a number; interpolated values are always strings."""
    if not isinstance(value, str) or _NUMBER_PATTERN.fullmatch(value) is None:
        return value
    return float(value) if "." in value else int(value)


def _parse_size(cursor: ConfigCursor) -> int | None:
    value = cursor.value
    if isinstance(value, bool) or not isinstance(value, int | str):
        cursor.problem(f"must be a size, not {value!r}", "write it as 512m, 1.5g or 1024")
        return None
    try:
        return parse_bytes(value)
    except DrayError as error:
        cursor.problem(error.message, error.hint)
        return None


def _check_string_list(cursor: ConfigCursor) -> None:
    if not isinstance(cursor.value, list):
        cursor.problem("must be a list")
        return
    if len(cursor.value) > LIST_LENGTH_MAX:
        cursor.problem(f"has {len(cursor.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in cursor.items():
        if not isinstance(item.value, str) or not item.value:
            item.problem(f"must be a string, not {item.value!r}")


def _check_integer_list(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    if not isinstance(cursor.value, list):
        cursor.problem("must be a list", f"write {key_spec.name}: [{cursor.value}]"[:80])
        return
    if len(cursor.value) > LIST_LENGTH_MAX:
        cursor.problem(f"has {len(cursor.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in cursor.items():
        _check_number(item, key_spec)


def _check_labels(cursor: ConfigCursor) -> None:
    if not isinstance(cursor.value, Mapping):
        cursor.problem("must be a mapping")
        return
    for _, value in cursor.entries():
        if not isinstance(value.value, str | int | float):
            value.problem(f"must be a string, not {value.value!r}")


def _check_rule_list(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    if not isinstance(cursor.value, list):
        cursor.problem("must be a list", f"write {key_spec.name}: [{cursor.value}]"[:80])
        return
    if len(cursor.value) > LIST_LENGTH_MAX:
        cursor.problem(f"has {len(cursor.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in cursor.items():
        if isinstance(item.value, Mapping):
            check(item, key_spec.words)
        elif not isinstance(item.value, str) or not item.value:
            item.problem(f"must be a string or a mapping, not {item.value!r}")


# ---- conversion ----------------------------------------------------------------------------------


def _convert_affinities(cursor: ConfigCursor, *, is_anti: bool) -> list[Affinity]:
    parsed = [_convert_affinity(item, is_anti=is_anti) for item in cursor.items()]
    return [affinity for affinity in parsed if affinity is not None]


def _convert_affinity(cursor: ConfigCursor, *, is_anti: bool) -> Affinity | None:
    if isinstance(cursor.value, str):
        return Affinity(AffinityTarget.SERVICE, cursor.text(), anti=is_anti)
    named = [key_spec for key_spec in _AFFINITY_TARGETS if cursor.at(key_spec).is_given]
    if len(named) != 1:
        given = " and ".join(named) or "none"
        cursor.problem(
            f"needs exactly one target, but has {given}",
            f"set one of {', '.join(_AFFINITY_TARGETS)}",
        )
        return None
    target = _AFFINITY_TARGETS[named[0]]
    key, value = cursor.at(named[0]).text(), ""
    if target is not AffinityTarget.SERVICE:
        key, equals, value = key.partition("=")
        if not (key and equals and value):
            cursor.at(named[0]).problem("is not a label with a value", "write it as key=value")
            return None
    return Affinity(
        target=target,
        key=key,
        value=value,
        anti=is_anti,
        required=cursor.at("required").flag(),
        topology=cursor.at("topology").text(),
        weight=cursor.at("weight").whole(50),
    )


def _convert_toleration(cursor: ConfigCursor) -> Toleration:
    if isinstance(cursor.value, str):
        key, _, value = cursor.text().partition("=")
        return Toleration(key, value)
    effect = _TAINT_EFFECTS[cursor.at("effect").text()]
    return Toleration(cursor.at("key").text(), cursor.at("value").text(), effect)


def _check_consistency(
    service: ConfigCursor, cursor: ConfigCursor, extensions: ServiceExtensions
) -> None:
    """Record keys that contradict each other or the service's Compose settings."""
    mode = service.at("deploy", "mode").value or "replicated"
    if extensions.autoscale is not None:
        if mode != "replicated" or extensions.schedule:
            cursor.at("autoscale").problem("only replicated services can be scaled")
        if extensions.singleton:
            cursor.at("autoscale").problem("a singleton cannot be scaled", "remove one of them")
    if (extensions.failover_delay_s or 0.0) > FAILOVER_DELAY_MAX_S:
        cursor.at("failover_delay").problem("is longer than 24h")
    if extensions.preempt and not cursor.at("priority").is_given:
        cursor.at("preempt").problem(
            "needs a priority, to preempt tasks with a lower one", "add priority:"
        )
