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

_NUMBER: Final = re.compile(r"-?[0-9]{1,9}(\.[0-9]{1,9})?", re.ASCII)
_POLICIES: Final = {"binpack": PackingPolicy.BINPACK, "spread": PackingPolicy.SPREAD}
_EFFECTS: Final = {
    "": TaintEffect.NO_SCHEDULE,
    "no_schedule": TaintEffect.NO_SCHEDULE,
    "no_execute": TaintEffect.NO_EXECUTE,
}
_REBALANCE: Final = {mode.name.lower(): mode for mode in RebalanceMode}
_TARGETS: Final = {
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


def project_extensions(place: ConfigCursor) -> ProjectExtensions:
    """Convert the top-level `x-dray` section."""
    place.mark()
    if not check(place, PROJECT_KEYS):
        return ProjectExtensions()
    return ProjectExtensions(
        policy=_POLICIES.get(place.at("policy").text(), PackingPolicy.INHERIT),
        gang=place.at("gang").flag(),
        labels=place.at("labels").pairs(),
    )


def service_extensions(service: ConfigCursor) -> ServiceExtensions:
    """Convert a service's `x-dray`; return the defaults if any part is invalid."""
    place = service.at(KEY)
    place.mark()
    if not place.is_given or not check(place, SERVICE_KEYS):
        return ServiceExtensions()
    timing = timing_from_x_dray(place.at("schedule"))
    extensions = ServiceExtensions(
        singleton=place.at("singleton").flag(),
        priority=place.at("priority").whole(),
        preempt=place.at("preempt").flag(),
        policy=_POLICIES.get(place.at("policy").text(), PackingPolicy.INHERIT),
        affinities=(
            *_convert_affinities(place.at("affinity"), is_anti=False),
            *_convert_affinities(place.at("anti_affinity"), is_anti=True),
        ),
        tolerations=tuple(_convert_toleration(item) for item in place.at("tolerations").items()),
        volume_loss=VolumeLoss[(place.at("volume_loss").text() or "wait").upper()],
        session_affinity=SessionAffinity[(place.at("session_affinity").text() or "none").upper()],
        schedule=timing.schedule,
        schedule_timezone=timing.timezone,
        unavailable_max=place.at("unavailable_max").maybe_integer(),
        autoscale=autoscale(place.at("autoscale")),
        rebalance=_REBALANCE.get(place.at("rebalance").text()),
        overlap=timing.overlap,
        missed=timing.missed,
        canary=canary(place),
        failover_delay_s=place.at("failover_delay").maybe_duration(),
    )
    _check_consistency(service, place, extensions)
    return extensions


def reservations(service: ConfigCursor, told: ResourceReservations) -> ResourceReservations:
    """Return the reservations with what `x-dray` adds: disk, and which GPUs.

    Call it after `service_extensions`, which validates the keys; nothing is added if one is
    invalid.
    """
    place = service.at(KEY)
    if not place.is_given or place.path in place.sheet.above_noted:
        return told
    disk, gpu = place.at("disk"), place.at("gpu")
    result = replace(told, disk_bytes=_parse_size(disk) or 0) if disk.is_given else told
    if not gpu.is_given:
        return result
    known = told.gpu.count if told.gpu is not None else None
    count = gpu.at("count").whole(known or 1)
    if known is not None and count != known:
        gpu.at("count").problem(f"gpus and devices already ask for {known}", "keep one of them")
    fraction = gpu.at("fraction")
    millis = round(fraction.ratio(1.0) * GPU_MILLIS_WHOLE)
    if count > 1 and millis < GPU_MILLIS_WHOLE:
        fraction.problem("a fraction only works for one GPU", "ask for one GPU, or for whole ones")
    return replace(result, gpu=GpuRequest(count, millis, gpu.at("models").texts()))


def wants_engine_socket(service: ConfigCursor) -> bool:
    """Return whether the service asks for the node's Docker socket instead of the cluster's.

    Call it after `service_extensions`, which validates the keys.
    """
    return service.at(KEY, "docker_socket").value == "engine"


# ---- validation ----------------------------------------------------------------------------------


def check(place: ConfigCursor, words: tuple[KeySpec, ...]) -> bool:
    """Validate a mapping against key definitions; record errors and return whether it is valid."""
    before = len(place.sheet.problems)
    if not place.is_given:
        return True
    if not isinstance(place.value, Mapping):
        place.problem("must be a mapping")
        return False
    known = {word.name: word for word in words}
    for key, value in place.entries():
        if place.sheet.is_full:
            return False  # suggestions are slow to compute
        word = known.get(key)
        if word is None:
            value.problem("is not a key of x-dray", suggestion(key, known))
        elif value.is_given:
            _check_value(value, word)
        else:
            value.problem("has no value", "write one, or remove the line")
    for word in words:
        if word.required and not place.at(word.name).is_given:
            place.problem(f"needs {word.name}", word.means)
    return len(place.sheet.problems) == before


def suggestion(key: str, known: Mapping[str, object]) -> str:
    """Return "did you mean …?", or the list of valid keys."""
    near = difflib.get_close_matches(key.lower().replace("-", "_"), known, n=1, cutoff=0.6)
    return f"did you mean {near[0]}?" if near else "valid are " + ", ".join(known)


def _check_value(place: ConfigCursor, word: KeySpec) -> None:
    value = place.value
    match word.kind:
        case Kind.FLAG:
            if not isinstance(value, bool) and value not in ("true", "false"):
                place.problem(f"must be true or false, not {value!r}")
        case Kind.WHOLE | Kind.NUMBER:
            _check_number(place, word)
        case Kind.CHOICE:
            if value not in word.choices:
                place.problem(
                    f"{value!r} is not a valid choice", f"write {' or '.join(word.choices)}"
                )
        case Kind.TEXT:
            if not isinstance(value, str) or not value:
                place.problem(f"must be text, not {value!r}")
        case Kind.SIZE:
            _parse_size(place)
        case Kind.TEXTS:
            _check_strings(place)
        case Kind.WHOLES:
            _check_integers(place, word)
        case Kind.LABELS:
            _check_labels(place)
        case Kind.MAPPING:
            check(place, word.words)
        case Kind.TEXT_OR_MAPPING:
            if isinstance(value, Mapping):
                check(place, word.words)
            elif not isinstance(value, str):
                place.problem(f"must be text or a mapping, not {value!r}")
        case Kind.RULES:
            _check_rules(place, word)


def _check_number(place: ConfigCursor, word: KeySpec) -> None:
    value = _to_number(place.value)
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer and (word.kind is not Kind.NUMBER or not isinstance(value, float)):
        kind = "a number" if word.kind is Kind.NUMBER else "a whole number"
        place.problem(f"must be {kind}, not {place.value!r}")
    elif not word.low <= value <= word.high:  # type: ignore[operator]
        place.problem(f"{value} is outside {word.low:g} to {word.high:g}")


def _to_number(value: object) -> object:
    """Convert a numeric string to a number; interpolated values are always strings."""
    if not isinstance(value, str) or _NUMBER.fullmatch(value) is None:
        return value
    return float(value) if "." in value else int(value)


def _parse_size(place: ConfigCursor) -> int | None:
    value = place.value
    if isinstance(value, bool) or not isinstance(value, int | str):
        place.problem(f"must be a size, not {value!r}", "write it as 512m, 1.5g or 1024")
        return None
    try:
        return parse_bytes(value)
    except DrayError as error:
        place.problem(error.message, error.hint)
        return None


def _check_strings(place: ConfigCursor) -> None:
    if not isinstance(place.value, list):
        place.problem("must be a list")
        return
    if len(place.value) > LIST_LENGTH_MAX:
        place.problem(f"has {len(place.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in place.items():
        if not isinstance(item.value, str) or not item.value:
            item.problem(f"must be text, not {item.value!r}")


def _check_integers(place: ConfigCursor, word: KeySpec) -> None:
    if not isinstance(place.value, list):
        place.problem("must be a list", f"write {word.name}: [{place.value}]"[:80])
        return
    if len(place.value) > LIST_LENGTH_MAX:
        place.problem(f"has {len(place.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in place.items():
        _check_number(item, word)


def _check_labels(place: ConfigCursor) -> None:
    if not isinstance(place.value, Mapping):
        place.problem("must be a mapping")
        return
    for _, value in place.entries():
        if not isinstance(value.value, str | int | float):
            value.problem(f"must be text, not {value.value!r}")


def _check_rules(place: ConfigCursor, word: KeySpec) -> None:
    if not isinstance(place.value, list):
        place.problem("must be a list", f"write {word.name}: [{place.value}]"[:80])
        return
    if len(place.value) > LIST_LENGTH_MAX:
        place.problem(f"has {len(place.value)} entries; the limit is {LIST_LENGTH_MAX}")
    for item in place.items():
        if isinstance(item.value, Mapping):
            check(item, word.words)
        elif not isinstance(item.value, str) or not item.value:
            item.problem(f"must be text or a mapping, not {item.value!r}")


# ---- conversion ----------------------------------------------------------------------------------


def _convert_affinities(place: ConfigCursor, *, is_anti: bool) -> list[Affinity]:
    parsed = [_convert_affinity(item, is_anti=is_anti) for item in place.items()]
    return [affinity for affinity in parsed if affinity is not None]


def _convert_affinity(place: ConfigCursor, *, is_anti: bool) -> Affinity | None:
    if isinstance(place.value, str):
        return Affinity(AffinityTarget.SERVICE, place.text(), anti=is_anti)
    named = [word for word in _TARGETS if place.at(word).is_given]
    if len(named) != 1:
        given = " and ".join(named) or "nothing"
        place.problem(f"has {given}, and needs exactly one", f"name one of {', '.join(_TARGETS)}")
        return None
    target = _TARGETS[named[0]]
    key, value = place.at(named[0]).text(), ""
    if target is not AffinityTarget.SERVICE:
        key, equals, value = key.partition("=")
        if not (key and equals and value):
            place.at(named[0]).problem("is not a label with a value", "write it as key=value")
            return None
    return Affinity(
        target=target,
        key=key,
        value=value,
        anti=is_anti,
        required=place.at("required").flag(),
        topology=place.at("topology").text(),
        weight=place.at("weight").whole(50),
    )


def _convert_toleration(place: ConfigCursor) -> Toleration:
    if isinstance(place.value, str):
        key, _, value = place.text().partition("=")
        return Toleration(key, value)
    effect = _EFFECTS[place.at("effect").text()]
    return Toleration(place.at("key").text(), place.at("value").text(), effect)


def _check_consistency(
    service: ConfigCursor, place: ConfigCursor, extensions: ServiceExtensions
) -> None:
    """Record keys that contradict each other or the service's Compose settings."""
    mode = service.at("deploy", "mode").value or "replicated"
    if extensions.autoscale is not None:
        if mode != "replicated" or extensions.schedule:
            place.at("autoscale").problem("only replicated services can be scaled")
        if extensions.singleton:
            place.at("autoscale").problem("a singleton cannot be scaled", "remove one of them")
    if (extensions.failover_delay_s or 0.0) > FAILOVER_DELAY_MAX_S:
        place.at("failover_delay").problem("is longer than 24h")
    if extensions.preempt and not place.at("priority").is_given:
        place.at("preempt").problem(
            "preempts tasks of lower priority, and has no priority", "add priority:"
        )
