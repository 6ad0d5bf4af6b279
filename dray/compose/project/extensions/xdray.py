"""Validates and converts the `x-dray` sections of a service and of the project.

Validation is strict: unknown keys, wrong types, out-of-range values, and keys that contradict each
other or the service are errors with a source position.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from dray.compose.project.extensions.autoscale import convert_autoscale
from dray.compose.project.extensions.schedule import schedule_from_x_dray
from dray.compose.project.reader import ConfigCursor
from dray.compose.schema.xdray_keys import (
    LIST_LENGTH_MAX,
    PROJECT_KEYS,
    RESOURCE_KEYS_BY_SECTION,
    SERVICE_KEYS,
    X_DRAY_KEY,
    KeySpec,
    XDrayValueKind,
    suggest_alternative,
)
from dray.errors import DrayError
from dray.model import (
    GPU_MILLIS_WHOLE,
    Affinity,
    AffinityTarget,
    Canary,
    GpuRequest,
    NetworkMode,
    PackingPolicy,
    RebalanceMode,
    ResourceReservations,
    RestartAction,
    ServiceExtensions,
    SessionAffinity,
    SetOptions,
    StringMap,
    TaintEffect,
    Toleration,
    UnhealthyAction,
    VolumeLoss,
)
from dray.model.extensions import FAILOVER_DELAY_MAX_S
from dray.units import parse_bytes, parse_duration
from dray.views.text import format_number

_NUMBER_PATTERN: Final = re.compile(r"-?[0-9]{1,9}(\.[0-9]{1,9})?", re.ASCII)
_PACKING_POLICIES: Final = {"binpack": PackingPolicy.BINPACK, "spread": PackingPolicy.SPREAD}
_TAINT_EFFECTS: Final = {
    "": TaintEffect.NO_SCHEDULE,
    "no_schedule": TaintEffect.NO_SCHEDULE,
    "no_execute": TaintEffect.NO_EXECUTE,
}
_REBALANCE_MODES: Final = {mode.name.lower(): mode for mode in RebalanceMode}
_VOLUME_LOSSES: Final = {loss.name.lower(): loss for loss in VolumeLoss}
_AFFINITY_TARGETS: Final = {
    "service": AffinityTarget.SERVICE,
    "service_label": AffinityTarget.SERVICE_LABEL,
    "node_label": AffinityTarget.NODE_LABEL,
}

_DEFAULT_STEP_PERCENTS: Final = (5, 25, 50)


@dataclass(frozen=True, slots=True)
class ProjectExtensions:
    """The project's `x-dray` settings: packing policy, gang scheduling and labels."""

    policy: PackingPolicy = PackingPolicy.INHERIT
    gang: bool = False
    labels: StringMap = ()


def convert_project_extensions(cursor: ConfigCursor) -> ProjectExtensions:
    """Convert the top-level `x-dray` section."""
    cursor.mark_as_read()
    if not validate_keys(cursor, PROJECT_KEYS):
        return ProjectExtensions()
    return ProjectExtensions(
        policy=_PACKING_POLICIES.get(cursor.child("policy").as_str(), PackingPolicy.INHERIT),
        gang=cursor.child("gang").as_bool(),
        labels=cursor.child("labels").as_string_map(),
    )


def convert_shared_with(resource: ConfigCursor) -> tuple[str, ...]:
    """Return `x-dray.shared_with` of a network, volume, config or secret."""
    cursor = resource.child(X_DRAY_KEY)
    cursor.mark_as_read()
    key_specs = RESOURCE_KEYS_BY_SECTION[str(resource.path[0])]
    return cursor.child("shared_with").as_strings() if validate_keys(cursor, key_specs) else ()


def convert_service_extensions(service: ConfigCursor) -> ServiceExtensions:
    """Convert a service's `x-dray`; return the defaults if any part is invalid."""
    cursor = service.child(X_DRAY_KEY)
    cursor.mark_as_read()
    if not cursor.is_set or not validate_keys(cursor, SERVICE_KEYS):
        return ServiceExtensions()
    timing = schedule_from_x_dray(cursor.child("schedule"))
    loss = cursor.child("volume_loss")
    loss_choice = _VOLUME_LOSSES.get(loss.as_str("wait"))
    extensions = ServiceExtensions(
        singleton=cursor.child("singleton").as_bool(),
        priority=cursor.child("priority").as_int(),
        preempt=cursor.child("preempt").as_bool(),
        policy=_PACKING_POLICIES.get(cursor.child("policy").as_str(), PackingPolicy.INHERIT),
        affinities=(
            *_convert_affinities(cursor.child("affinity"), is_anti=False),
            *_convert_affinities(cursor.child("anti_affinity"), is_anti=True),
        ),
        tolerations=tuple(
            _convert_toleration(item) for item in cursor.child("tolerations").items()
        ),
        volume_loss=loss_choice or VolumeLoss.WAIT,
        session_affinity=SessionAffinity[
            (cursor.child("session_affinity").as_str() or "none").upper()
        ],
        skips_port_check=not cursor.child("wait_for_ports").as_bool(default=True),
        prefer_same_zone=cursor.child("prefer_same_zone").as_bool(),
        on_unhealthy=UnhealthyAction.__members__.get(cursor.child("on_unhealthy").as_str().upper()),
        on_restart=RestartAction.__members__.get(cursor.child("on_restart").as_str().upper()),
        schedule=timing.schedule,
        schedule_timezone=timing.timezone,
        unavailable_max=cursor.child("unavailable_max").as_optional_int(),
        autoscale=convert_autoscale(cursor.child("autoscale")),
        rebalance=_REBALANCE_MODES.get(cursor.child("rebalance").as_str()),
        overlap=timing.overlap,
        missed=timing.missed,
        canary=convert_canary(cursor),
        failover_delay_s=cursor.child("failover_delay").as_optional_duration_s(),
        volume_loss_max_s=0.0 if loss_choice else loss.as_duration_s(),
        has_explicit_wait=loss.as_str() == "wait",
        member_set=_convert_set(cursor.child("set")),
        timeout_s=cursor.child("timeout").as_duration_s(),
    )
    _check_consistency(service, cursor, extensions)
    return extensions


def add_disk_and_gpu_reservations(
    service: ConfigCursor, base: ResourceReservations
) -> ResourceReservations:
    """Return the reservations with what `x-dray` adds: disk, and which GPUs.

    Call it after `convert_service_extensions`, which validates the keys; nothing is added if one is
    invalid.
    """
    cursor = service.child(X_DRAY_KEY)
    if not cursor.is_set or cursor.path in cursor.state.error_paths_and_ancestors:
        return base
    disk, gpu = cursor.child("disk"), cursor.child("gpu")
    result = replace(base, disk_bytes=_parse_size(disk) or 0) if disk.is_set else base
    if not gpu.is_set:
        return result
    known = base.gpu.count if base.gpu is not None else None
    count = gpu.child("count").as_int(known or 1)
    if known is not None and count != known:
        gpu.child("count").report_load_error(
            f"conflicts with gpus or devices, which request {known}", "keep one of them"
        )
    fraction = gpu.child("fraction")
    millis = round(fraction.as_float(1.0) * GPU_MILLIS_WHOLE)
    if count > 1 and millis < GPU_MILLIS_WHOLE:
        fraction.report_load_error(
            "a fraction only works for one GPU", "request one GPU, or remove fraction"
        )
    return replace(result, gpu=GpuRequest(count, millis, gpu.child("models").as_strings()))


def wants_engine_socket(service: ConfigCursor) -> bool:
    """Return whether the service asks for the node's Docker socket instead of the cluster's.

    Call it after `convert_service_extensions`, which validates the keys.
    """
    return service.child(X_DRAY_KEY, "docker_socket").value == "engine"


def wants_metrics(service: ConfigCursor, network_mode: NetworkMode) -> bool:
    """Return whether the service reads the cluster's metrics.

    Call it after `convert_service_extensions`, which validates the keys.
    """
    cursor = service.child(X_DRAY_KEY, "read_metrics")
    is_wanted = str(cursor.value).lower() == "true"
    if is_wanted and network_mode is not NetworkMode.CLUSTER:
        cursor.report_load_error(
            "it needs a container with a network of its own", "remove network_mode"
        )
    return is_wanted


# ---- validation ----------------------------------------------------------------------------------


def validate_keys(cursor: ConfigCursor, key_specs: tuple[KeySpec, ...]) -> bool:
    """Validate a mapping against key definitions; record errors and return whether it is valid."""
    before = len(cursor.state.load_errors)
    if not cursor.is_set:
        return True
    if not isinstance(cursor.value, Mapping):
        cursor.report_load_error("must be a mapping")
        return False
    known = {key_spec.name: key_spec for key_spec in key_specs}
    for key, value in cursor.entries():
        if cursor.state.has_too_many_errors:
            return False  # suggestions are slow to compute
        key_spec = known.get(key)
        if key_spec is None:
            value.report_load_error("is not a key of x-dray", suggest_alternative(key, known))
        elif value.is_set:
            _check_value(value, key_spec)
        else:
            value.report_load_error("has no value", "write one, or remove the line")
    for key_spec in key_specs:
        if key_spec.required and not cursor.child(key_spec.name).is_set:
            cursor.report_load_error(f"needs {key_spec.name}", key_spec.description)
    return len(cursor.state.load_errors) == before


def _check_value(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    match key_spec.kind:
        case XDrayValueKind.BOOLEAN:
            _check_boolean(cursor)
        case XDrayValueKind.INTEGER | XDrayValueKind.NUMBER | XDrayValueKind.INTEGER_OR_MAPPING:
            _check_number(cursor, key_spec)
        case XDrayValueKind.CHOICE | XDrayValueKind.CHOICE_OR_DURATION:
            _check_choice(cursor, key_spec)
        case XDrayValueKind.STRING:
            _check_string(cursor)
        case XDrayValueKind.SIZE:
            _parse_size(cursor)
        case XDrayValueKind.STRING_LIST:
            _check_string_list(cursor)
        case XDrayValueKind.INTEGER_LIST:
            _check_integer_list(cursor, key_spec)
        case XDrayValueKind.LABELS:
            _check_labels(cursor)
        case XDrayValueKind.VARIABLES:
            _check_variables(cursor)
        case XDrayValueKind.COMMAND:
            _check_command(cursor, key_spec)
        case XDrayValueKind.MAPPING:
            validate_keys(cursor, key_spec.nested_keys)
        case XDrayValueKind.FALSE_OR_MAPPING:
            _check_false_or_mapping(cursor, key_spec)
        case XDrayValueKind.STRING_OR_MAPPING | XDrayValueKind.BOOLEAN_STRING_OR_MAPPING:
            _check_string_or_mapping(cursor, key_spec)
        case XDrayValueKind.STRING_OR_MAPPING_LIST:
            _check_rule_list(cursor, key_spec)


def _check_boolean(cursor: ConfigCursor) -> None:
    value = cursor.value
    if not isinstance(value, bool) and value not in ("true", "false"):
        cursor.report_load_error(f"must be true or false, not {value!r}")


def _check_string(cursor: ConfigCursor) -> None:
    value = cursor.value
    if not isinstance(value, str) or not value:
        cursor.report_load_error(f"must be a string, not {value!r}")


def _check_integer_list(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    for item in _check_list(cursor, key_spec.name):
        _check_number(item, key_spec)


def _check_false_or_mapping(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    value = cursor.value
    if value is not False and value != "false":
        validate_keys(cursor, key_spec.nested_keys)


def _check_string_or_mapping(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    value = cursor.value
    takes_boolean = key_spec.kind is XDrayValueKind.BOOLEAN_STRING_OR_MAPPING
    if isinstance(value, Mapping):
        validate_keys(cursor, key_spec.nested_keys)
    elif not isinstance(value, str | bool if takes_boolean else str):
        cursor.report_load_error(f"must be a string or a mapping, not {value!r}")


def _check_choice(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    value, hint = cursor.value, f"write {' or '.join(key_spec.choices)}"
    if value in key_spec.choices:
        return
    if key_spec.kind is XDrayValueKind.CHOICE_OR_DURATION:
        if _is_positive_duration(value):
            return
        hint += ", or a duration above zero, such as 1m"
    cursor.report_load_error(f"{value!r} is not a valid choice", hint)


def _is_positive_duration(value: object) -> bool:
    try:
        return isinstance(value, str) and parse_duration(value) > 0
    except DrayError:  # not a duration
        return False


def _check_number(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    if key_spec.kind is XDrayValueKind.INTEGER_OR_MAPPING and isinstance(cursor.value, Mapping):
        validate_keys(cursor, key_spec.nested_keys)
        return
    value = _to_number(cursor.value)
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    if not is_integer and (
        key_spec.kind is not XDrayValueKind.NUMBER or not isinstance(value, float)
    ):
        kind = "a number" if key_spec.kind is XDrayValueKind.NUMBER else "an integer"
        cursor.report_load_error(f"must be {kind}, not {cursor.value!r}")
    elif not key_spec.minimum <= value <= key_spec.maximum:  # type: ignore[operator]
        low, high = format_number(key_spec.minimum), format_number(key_spec.maximum)
        cursor.report_load_error(f"{value} is outside {low} to {high}")


def _to_number(value: object) -> object:
    """Convert a numeric string to a number; interpolated values are always strings."""
    if not isinstance(value, str) or _NUMBER_PATTERN.fullmatch(value) is None:
        return value
    return float(value) if "." in value else int(value)


def _parse_size(cursor: ConfigCursor) -> int | None:
    value = cursor.value
    if isinstance(value, bool) or not isinstance(value, int | str):
        cursor.report_load_error(f"must be a size, not {value!r}", "write it as 512m, 1.5g or 1024")
        return None
    try:
        return parse_bytes(value)
    except DrayError as error:
        cursor.report_load_error(error.message, error.hint)
        return None


def _check_list(cursor: ConfigCursor, key_in_hint: str = "") -> list[ConfigCursor]:
    """Return the items of a list; record an error if it is not one, or is too long."""
    if not isinstance(cursor.value, list):
        hint = f"write {key_in_hint}: [{cursor.value}]"[:80] if key_in_hint else ""
        cursor.report_load_error("must be a list", hint)
        return []
    if len(cursor.value) > LIST_LENGTH_MAX:
        cursor.report_load_error(f"has {len(cursor.value)} entries; the limit is {LIST_LENGTH_MAX}")
    return cursor.items()


def _check_string_list(cursor: ConfigCursor) -> None:
    for item in _check_list(cursor):
        if not isinstance(item.value, str) or not item.value:
            item.report_load_error(f"must be a string, not {item.value!r}")


def _check_labels(cursor: ConfigCursor) -> None:
    if not isinstance(cursor.value, Mapping):
        cursor.report_load_error("must be a mapping")
        return
    for _, value in cursor.entries():
        if not isinstance(value.value, str | int | float):
            value.report_load_error(f"must be a string, not {value.value!r}")


def _check_variables(cursor: ConfigCursor) -> None:
    if isinstance(cursor.value, list):
        _check_string_list(cursor)
    elif not isinstance(cursor.value, Mapping):
        cursor.report_load_error("must be a mapping or a list")
    else:
        for _, value in cursor.entries():
            if isinstance(value.value, Mapping | list):
                value.report_load_error("must be a string")


def _check_command(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    if isinstance(cursor.value, Mapping) and key_spec.nested_keys:
        validate_keys(cursor, key_spec.nested_keys)
    elif isinstance(cursor.value, list):
        for item in cursor.items():
            if not isinstance(item.value, str):
                item.report_load_error(f"must be a string, not {item.value!r}")
    elif not isinstance(cursor.value, str):
        cursor.report_load_error("must be a string or a list of strings")


def _check_rule_list(cursor: ConfigCursor, key_spec: KeySpec) -> None:
    for item in _check_list(cursor, key_spec.name):
        if isinstance(item.value, Mapping):
            validate_keys(item, key_spec.nested_keys)
        elif not isinstance(item.value, str) or not item.value:
            item.report_load_error(f"must be a string or a mapping, not {item.value!r}")


# ---- conversion ----------------------------------------------------------------------------------


def _convert_set(cursor: ConfigCursor) -> SetOptions | None:
    if not cursor.is_set or cursor.value == "":
        return None
    if isinstance(cursor.value, Mapping):
        primary = cursor.child("primary")
        is_script = isinstance(primary.value, str)
        command = ("/bin/sh", "-c", primary.as_str()) if is_script else primary.as_strings()
        return SetOptions(cursor.child("name").as_str(), primary_command=command)
    word = str(cursor.value).lower()
    if word in ("false", "no", "off"):
        return SetOptions(is_denied=True)
    return SetOptions("" if word in ("true", "yes", "on") else cursor.as_str())


def _convert_affinities(cursor: ConfigCursor, *, is_anti: bool) -> list[Affinity]:
    parsed = [_convert_affinity(item, is_anti=is_anti) for item in cursor.items()]
    return [affinity for affinity in parsed if affinity is not None]


def _convert_affinity(cursor: ConfigCursor, *, is_anti: bool) -> Affinity | None:
    if isinstance(cursor.value, str):
        return Affinity(AffinityTarget.SERVICE, cursor.as_str(), anti=is_anti)
    named = [key_spec for key_spec in _AFFINITY_TARGETS if cursor.child(key_spec).is_set]
    if len(named) != 1:
        given = " and ".join(named) or "none"
        cursor.report_load_error(
            f"needs exactly one target, but has {given}",
            f"set one of {', '.join(_AFFINITY_TARGETS)}",
        )
        return None
    target = _AFFINITY_TARGETS[named[0]]
    key, value = cursor.child(named[0]).as_str(), ""
    if target is not AffinityTarget.SERVICE:
        key, equals, value = key.partition("=")
        if not (key and equals and value):
            cursor.child(named[0]).report_load_error(
                "is not a label with a value", "write it as key=value"
            )
            return None
    return Affinity(
        target=target,
        key=key,
        value=value,
        anti=is_anti,
        required=cursor.child("required").as_bool(),
        topology=cursor.child("topology").as_str(),
        weight=cursor.child("weight").as_int(50),
    )


def _convert_toleration(cursor: ConfigCursor) -> Toleration:
    if isinstance(cursor.value, str):
        key, _, value = cursor.as_str().partition("=")
        return Toleration(key, value)
    effect = _TAINT_EFFECTS[cursor.child("effect").as_str()]
    return Toleration(cursor.child("key").as_str(), cursor.child("value").as_str(), effect)


def _check_consistency(
    service: ConfigCursor, cursor: ConfigCursor, extensions: ServiceExtensions
) -> None:
    """Record keys that contradict each other or the service's Compose settings."""
    mode = service.child("deploy", "mode").value or "replicated"
    if extensions.autoscale is not None:
        if mode != "replicated" or extensions.schedule:
            cursor.child("autoscale").report_load_error("only replicated services can be scaled")
        if extensions.singleton:
            cursor.child("autoscale").report_load_error(
                "a singleton cannot be scaled", "remove one of them"
            )
    if (extensions.failover_delay_s or 0.0) > FAILOVER_DELAY_MAX_S:
        cursor.child("failover_delay").report_load_error("is longer than 24h")
    if extensions.preempt and not cursor.child("priority").is_set:
        cursor.child("preempt").report_load_error(
            "needs a priority, to preempt tasks with a lower one", "add priority:"
        )


def convert_canary(x_dray: ConfigCursor) -> Canary | None:
    """Convert the canary settings, which are already validated; None if they are absent."""
    settings, is_blue_green = x_dray.child("canary"), x_dray.child("blue_green")
    if is_blue_green.as_bool():
        if settings.is_set:
            is_blue_green.report_load_error("cannot be combined with canary", "keep one of them")
        return Canary()
    if not settings.is_set:
        return None
    default = Canary(_DEFAULT_STEP_PERCENTS)
    steps = tuple(item.as_int() for item in settings.child("steps").items())
    if settings.child("steps").is_set and not steps:
        settings.child("steps").report_load_error(
            "is empty", "write [5, 25, 50], or blue_green: true instead"
        )
    return Canary(
        steps or default.steps,
        settings.child("pause").as_duration_s(default.pause_s),
        settings.child("error_percent").as_float(default.error_percent),
    )
