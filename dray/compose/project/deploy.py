"""Converts a service's `deploy:` section: replicas, placement, restart and update policies."""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from dray.cluster.node_attributes import (
    ENGINE_LABELS,
    NODE_ATTRIBUTES,
    NODE_LABELS,
    attribute_name,
    subnet_of,
)
from dray.compose.project.contradictions import REPLICAS_MAX
from dray.compose.project.reader import ConfigCursor
from dray.model import (
    GLOBAL_KINDS,
    JOB_KINDS,
    ConstraintOp,
    EndpointMode,
    FailureAction,
    Placement,
    PlacementConstraint,
    RestartCondition,
    RestartPolicy,
    ServiceMode,
    ServiceModeKind,
    UpdateOrder,
    UpdatePolicy,
)

__all__ = ["endpoint_mode", "mode", "placement", "restart", "update"]

_SERVICE_MODES: Final = {
    "replicated": ServiceModeKind.REPLICATED,
    "global": ServiceModeKind.GLOBAL,
    "replicated-job": ServiceModeKind.REPLICATED_JOB,
    "global-job": ServiceModeKind.GLOBAL_JOB,
}
_JOB_MODE_BY_MODE: Final = {
    ServiceModeKind.REPLICATED: ServiceModeKind.REPLICATED_JOB,
    ServiceModeKind.GLOBAL: ServiceModeKind.GLOBAL_JOB,
}
_ENDPOINT_MODES: Final = {
    "": EndpointMode.VIP,
    "vip": EndpointMode.VIP,
    "dnsrr": EndpointMode.DNSRR,
}
_LEGACY_RESTART_CONDITIONS: Final = {
    "no": RestartCondition.NONE,
    "always": RestartCondition.ANY,
    "on-failure": RestartCondition.ON_FAILURE,
    "unless-stopped": RestartCondition.UNLESS_STOPPED,
}
_RESTART_CONDITIONS: Final = {  # `docker compose` also accepts the `restart` values
    "any": RestartCondition.ANY,
    "none": RestartCondition.NONE,
    **_LEGACY_RESTART_CONDITIONS,
}
_FAILURE_ACTIONS: Final = {
    "": FailureAction.PAUSE,
    "pause": FailureAction.PAUSE,
    "continue": FailureAction.CONTINUE,
    "rollback": FailureAction.ROLLBACK,
}
_UPDATE_ORDERS: Final = {
    "": UpdateOrder.STOP_FIRST,
    "stop-first": UpdateOrder.STOP_FIRST,
    "start-first": UpdateOrder.START_FIRST,
}
_CONSTRAINT_PATTERN: Final = re.compile(r"([^\s=!]+)\s*(==|!=)\s*(.*)")
_LABEL_PREFIX_CORRECTIONS: Final = {  # common misspellings of prefixes, and their corrections
    "node.label.": NODE_LABELS,
    "labels.": NODE_LABELS,
    "label.": NODE_LABELS,
    "engine.label.": ENGINE_LABELS,
}


def mode(
    service: ConfigCursor,
    *,
    is_scheduled: bool = False,
    awaited_by: str = "",
    labelled: int | None = None,
) -> ServiceMode:
    """Return a service's mode and replica count.

    Args:
        service: The service's entry.
        is_scheduled: `x-dray` says when it runs: it is a job.
        awaited_by: The service that waits for it to complete: it is a job, too. "": none does.
        labelled: How many tasks a run has by the labels of swarm-cronjob, whose services are not
            written as jobs; None: it has none of them.
    """
    cursor = service.at("deploy", "mode")
    text = cursor.text() or ("replicated-job" if is_scheduled or awaited_by else "replicated")
    kind = _SERVICE_MODES.get(text)
    if kind is None:
        cursor.fault(f"{text!r} is not a mode", f"write {', '.join(_SERVICE_MODES)}")
        kind = ServiceModeKind.REPLICATED
    if labelled is not None or awaited_by:
        kind = _JOB_MODE_BY_MODE.get(kind, kind)
    if is_scheduled and kind not in JOB_KINDS:
        cursor.fault(
            f"a service with x-dray.schedule is a job, not {text}", "write mode: replicated-job"
        )
    replicas = _parse_replicas(service)
    if kind in GLOBAL_KINDS:
        if replicas is not None:
            _replicas_cursor(service).fault(
                f"a {text} service runs one task on every node, so replicas cannot be set",
                "remove replicas, or write mode: replicated",
            )
        return ServiceMode(kind, replicas=0)
    if labelled is not None:
        return ServiceMode(kind, replicas=labelled)
    return ServiceMode(kind, replicas=1 if replicas is None else replicas)


def _replicas_cursor(service: ConfigCursor) -> ConfigCursor:
    newer = service.at("deploy", "replicas")
    return newer if newer.is_given else service.at("scale")


def _parse_replicas(service: ConfigCursor) -> int | None:
    service.at("scale").maybe_integer()
    cursor = _replicas_cursor(service)
    replicas = cursor.maybe_integer()
    if replicas is not None and not 0 <= replicas <= REPLICAS_MAX:
        cursor.fault(f"{replicas} is not a number of replicas", f"write 0 to {REPLICAS_MAX}")
        return 1
    return replicas


def endpoint_mode(cursor: ConfigCursor) -> EndpointMode:
    """Return the endpoint mode: a virtual IP or DNS round-robin."""
    text = cursor.text()
    if text not in _ENDPOINT_MODES:
        cursor.fault(f"{text!r} is not an endpoint mode", "write vip or dnsrr")
    return _ENDPOINT_MODES.get(text, EndpointMode.VIP)


# ---- placement----------------------------------------------------------------------------------


def placement(service: ConfigCursor) -> Placement:
    """Return a service's placement constraints and preferences."""
    cursor = service.at("deploy", "placement")
    constraints = [_parse_constraint(item) for item in cursor.at("constraints").items()]
    spread = [
        _parse_spread_preference(item.at("spread")) for item in cursor.at("preferences").items()
    ]
    per_node = cursor.at("max_replicas_per_node")
    replicas_max = per_node.whole()
    if replicas_max < 0:
        per_node.fault(f"{replicas_max} is not a number of replicas", "0 means no limit")
    return Placement(
        constraints=tuple(constraint for constraint in constraints if constraint is not None),
        spread_over=tuple(attribute for attribute in spread if attribute),
        replicas_per_node_max=max(replicas_max, 0),
    )


def _parse_constraint(cursor: ConfigCursor) -> PlacementConstraint | None:
    text = cursor.text()
    match = _CONSTRAINT_PATTERN.fullmatch(text.strip())
    if match is None:
        cursor.fault(f"{text!r} is not a constraint", "write it as node.labels.disk == ssd")
        return None
    key, sign, value = match.groups()
    name = _parse_node_attribute(cursor, key)
    if not name:
        return None
    if not value:
        cursor.fault(f"{text!r} has no value to compare with", f"write it as {key} {sign} value")
        return None
    if name == "node.ip" and subnet_of(value) is None:
        cursor.fault(f"{value!r} is not an address", "write one, or a subnet such as 10.0.0.0/24")
        return None
    operator = ConstraintOp.EQUAL if sign == "==" else ConstraintOp.NOT_EQUAL
    return PlacementConstraint(name, operator, value)


def _parse_node_attribute(cursor: ConfigCursor, key: str) -> str:
    """Return the attribute that a key names; empty after noting that there is none."""
    name = attribute_name(key)
    if not name:
        cursor.fault(f"nodes have no attribute {key!r}", _unknown_attribute_hint(key))
    return name


def _unknown_attribute_hint(key: str) -> str:
    """Return a hint for an unknown node attribute."""
    for prefix, correction in _LABEL_PREFIX_CORRECTIONS.items():
        if key.lower().startswith(prefix):
            return f"did you mean {correction}{key[len(prefix) :]}?"
    if key in ("node", "hostname", "id", "role", "ip"):
        return f"did you mean node.{'id' if key == 'node' else key}?"
    return f"valid attributes: {NODE_LABELS}…, {ENGINE_LABELS}…, {', '.join(NODE_ATTRIBUTES)}…"


def _parse_spread_preference(cursor: ConfigCursor) -> str:
    return _parse_node_attribute(cursor, cursor.text())


# ---- restart and update --------------------------------------------------------------------------


def restart(
    service: ConfigCursor,
    *,
    is_job: bool,
    is_stack: bool,
    is_scheduled: bool = False,
    awaited_by: str = "",
) -> RestartPolicy:
    """Return the restart policy: `deploy.restart_policy`, else `restart`, else a default.

    The default is Swarm's for a stack, and `docker compose`'s (no restart) for other files. A
    scheduled job is not restarted; it runs again at its next scheduled time.

    Args:
        service: The service's entry.
        is_job: Its tasks run to completion.
        is_stack: The project has a `deploy:` somewhere.
        is_scheduled: It is a job that runs by the clock or by hand.
        awaited_by: The service that waits for it to complete; "": none does.
    """
    legacy_policy = _parse_legacy_restart(service.at("restart"))
    cursor = service.at("deploy", "restart_policy")
    default = RestartCondition.ANY if is_stack and not is_job else RestartCondition.NONE
    default = RestartCondition.ON_FAILURE if is_job and not is_scheduled else default
    if cursor.value is None:
        policy = legacy_policy or RestartPolicy(default)
    else:
        policy = RestartPolicy(
            condition=_parse_restart_condition(cursor.at("condition"), default),
            delay_s=cursor.at("delay").duration(5.0),
            attempts_max=_parse_max_attempts(cursor.at("max_attempts")),
            window_s=cursor.at("window").duration(),
        )
    always_restarting = (RestartCondition.ANY, RestartCondition.UNLESS_STOPPED)
    if is_job and policy.condition in always_restarting:
        source = cursor.at("condition") if cursor.is_given else service.at("restart")
        reason = f", and {awaited_by} waits for this one to complete" if awaited_by else ""
        source.ignore(f"a job is restarted only after a failure{reason}")
        policy = replace(policy, condition=RestartCondition.ON_FAILURE)
    return policy


def _parse_restart_condition(cursor: ConfigCursor, default: RestartCondition) -> RestartCondition:
    text = cursor.text()
    if not text:
        return default
    if text not in _RESTART_CONDITIONS:
        cursor.fault(f"{text!r} is not a condition", "write any, on-failure or none")
    return _RESTART_CONDITIONS.get(text, default)


def _parse_max_attempts(cursor: ConfigCursor) -> int | None:
    attempts = cursor.maybe_integer()
    if attempts is not None and attempts < 0:
        cursor.fault(f"{attempts} is not a number of attempts")
        return None
    return attempts


def _parse_legacy_restart(cursor: ConfigCursor) -> RestartPolicy | None:
    text = "no" if cursor.value is False else cursor.text()
    if not text:
        cursor.mark()
        return None
    word, colon, count = text.partition(":")
    condition = _LEGACY_RESTART_CONDITIONS.get(word)
    is_count = count.isascii() and count.isdecimal() and len(count) <= 9
    if condition is None or (colon and not (word == "on-failure" and is_count)):
        cursor.fault(
            f"{text!r} is not a restart policy",
            "write no, always, on-failure[:3] or unless-stopped",
        )
        return None
    return RestartPolicy(condition, attempts_max=int(count) if colon else None)


def update(cursor: ConfigCursor, *, is_rollback: bool = False) -> UpdatePolicy:
    """Return `update_config` or `rollback_config` with Swarm's defaults."""
    default = UpdatePolicy()
    if not cursor.value:
        return default
    action = cursor.at("failure_action").text()
    if action not in _FAILURE_ACTIONS or (is_rollback and action == "rollback"):
        known = "pause or continue" if is_rollback else "pause, continue or rollback"
        cursor.at("failure_action").fault(
            f"{action!r} is not a valid action here", f"write {known}"
        )
    order = cursor.at("order").text()
    if order not in _UPDATE_ORDERS:
        cursor.at("order").fault(
            f"{order!r} is not an update order", "write stop-first or start-first"
        )
    parallelism = cursor.at("parallelism").whole(default.parallelism)
    if parallelism < 0:
        cursor.at("parallelism").fault(
            f"{parallelism} is not a number of tasks", "write 0 for all at once"
        )
    ratio = cursor.at("max_failure_ratio").ratio()
    if not 0 <= ratio <= 1:
        cursor.at("max_failure_ratio").fault(
            f"{ratio:g} is not a ratio from 0 to 1", "write 0 to 1"
        )
    return UpdatePolicy(
        parallelism=max(parallelism, 0),
        delay_s=cursor.at("delay").duration(default.delay_s),
        failure_action=_FAILURE_ACTIONS.get(action, default.failure_action),
        monitor_s=cursor.at("monitor").duration(default.monitor_s),
        failure_ratio_max=ratio if 0 <= ratio <= 1 else 0.0,
        order=_UPDATE_ORDERS.get(order, default.order),
    )
