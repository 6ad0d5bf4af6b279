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


def convert_service_mode(
    service: ConfigCursor,
    *,
    is_scheduled: bool = False,
    awaited_by: str = "",
    labelled: int | None = None,
) -> ServiceMode:
    """Return a service's mode and replica count.

    Args:
        is_scheduled: `x-dray` says when it runs: it is a job.
        awaited_by: The service that waits for it to complete: it is a job, too. "": none does.
        labelled: How many tasks a run has by the labels of swarm-cronjob, whose services are not
            written as jobs; None: it has none of them.
    """
    cursor = service.child("deploy", "mode")
    text = cursor.as_str() or ("replicated-job" if is_scheduled or awaited_by else "replicated")
    kind = _SERVICE_MODES.get(text)
    if kind is None:
        cursor.report_deploy_error(f"{text!r} is not a mode", f"write {', '.join(_SERVICE_MODES)}")
        kind = ServiceModeKind.REPLICATED
    if labelled is not None or awaited_by:
        kind = _JOB_MODE_BY_MODE.get(kind, kind)
    if is_scheduled and kind not in JOB_KINDS:
        cursor.report_deploy_error(
            f"a service with x-dray.schedule is a job, not {text}", "write mode: replicated-job"
        )
    replicas = _parse_replicas(service)
    if kind in GLOBAL_KINDS:
        if replicas is not None:
            _replicas_cursor(service).report_deploy_error(
                f"a {text} service runs one task on every node, so replicas cannot be set",
                "remove replicas, or write mode: replicated",
            )
        return ServiceMode(kind, replicas=0)
    if labelled is not None:
        return ServiceMode(kind, replicas=labelled)
    return ServiceMode(kind, replicas=1 if replicas is None else replicas)


def _replicas_cursor(service: ConfigCursor) -> ConfigCursor:
    newer = service.child("deploy", "replicas")
    return newer if newer.is_set else service.child("scale")


def _parse_replicas(service: ConfigCursor) -> int | None:
    service.child("scale").as_optional_int()
    cursor = _replicas_cursor(service)
    replicas = cursor.as_optional_int()
    if replicas is not None and not 0 <= replicas <= REPLICAS_MAX:
        cursor.report_deploy_error(
            f"{replicas} is not a number of replicas", f"write 0 to {REPLICAS_MAX}"
        )
        return 1
    return replicas


def convert_endpoint_mode(cursor: ConfigCursor) -> EndpointMode:
    """Return the endpoint mode: a virtual IP or DNS round-robin."""
    text = cursor.as_str()
    if text not in _ENDPOINT_MODES:
        cursor.report_deploy_error(f"{text!r} is not an endpoint mode", "write vip or dnsrr")
    return _ENDPOINT_MODES.get(text, EndpointMode.VIP)


# ---- placement----------------------------------------------------------------------------------


def convert_placement(service: ConfigCursor) -> Placement:
    """Return a service's placement constraints and preferences."""
    cursor = service.child("deploy", "placement")
    constraints = [_parse_constraint(item) for item in cursor.child("constraints").items()]
    spread = [
        _parse_spread_preference(item.child("spread"))
        for item in cursor.child("preferences").items()
    ]
    per_node = cursor.child("max_replicas_per_node")
    replicas_max = per_node.as_int()
    if replicas_max < 0:
        per_node.report_deploy_error(
            f"{replicas_max} is not a number of replicas", "0 means no limit"
        )
    return Placement(
        constraints=tuple(constraint for constraint in constraints if constraint is not None),
        spread_over=tuple(attribute for attribute in spread if attribute),
        replicas_per_node_max=max(replicas_max, 0),
    )


def _parse_constraint(cursor: ConfigCursor) -> PlacementConstraint | None:
    text = cursor.as_str()
    match = _CONSTRAINT_PATTERN.fullmatch(text.strip())
    if match is None:
        cursor.report_deploy_error(
            f"{text!r} is not a constraint", "write it as node.labels.disk == ssd"
        )
        return None
    key, sign, value = match.groups()
    name = _parse_node_attribute(cursor, key)
    if not name:
        return None
    if not value:
        cursor.report_deploy_error(
            f"{text!r} has no value to compare with", f"write it as {key} {sign} value"
        )
        return None
    if name == "node.ip" and subnet_of(value) is None:
        cursor.report_deploy_error(
            f"{value!r} is not an address", "write one, or a subnet such as 10.0.0.0/24"
        )
        return None
    operator = ConstraintOp.EQUAL if sign == "==" else ConstraintOp.NOT_EQUAL
    return PlacementConstraint(name, operator, value)


def _parse_node_attribute(cursor: ConfigCursor, key: str) -> str:
    """Return the attribute that a key names; empty after noting that there is none."""
    name = attribute_name(key)
    if not name:
        cursor.report_deploy_error(f"nodes have no attribute {key!r}", _unknown_attribute_hint(key))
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
    return _parse_node_attribute(cursor, cursor.as_str())


# ---- restart and update --------------------------------------------------------------------------


def convert_restart_policy(
    service: ConfigCursor, *, is_job: bool, awaited_by: str = ""
) -> RestartPolicy:
    """Return the restart policy: `deploy.restart_policy`, else `restart`, else a default.

    As in `docker compose`, the default is no restart. Only a service that asks for a number of
    running replicas is kept running.

    Args:
        is_job: Its tasks run to completion.
        awaited_by: The service that waits for it to complete; "": none does.
    """
    legacy_policy = _parse_legacy_restart(service.child("restart"))
    cursor = service.child("deploy", "restart_policy")
    if cursor.value is None:
        is_kept_running = not is_job and _states_replicas_or_mode(service)
        default = RestartCondition.ANY if is_kept_running else RestartCondition.NONE
        policy = legacy_policy or RestartPolicy(default)
    else:
        default = RestartCondition.ON_FAILURE if is_job else RestartCondition.ANY
        policy = RestartPolicy(
            condition=_parse_restart_condition(
                cursor.child("condition"), legacy_policy.condition if legacy_policy else default
            ),
            delay_s=cursor.child("delay").as_duration_s(5.0),
            attempts_max=_parse_max_attempts(cursor.child("max_attempts")),
            window_s=cursor.child("window").as_duration_s(),
        )
    always_restarting = (RestartCondition.ANY, RestartCondition.UNLESS_STOPPED)
    if is_job and policy.condition in always_restarting:
        source = cursor.child("condition") if cursor.is_set else service.child("restart")
        reason = f", and {awaited_by} waits for this one to complete" if awaited_by else ""
        source.report_ignored(f"a job is restarted only after a failure{reason}")
        policy = replace(policy, condition=RestartCondition.ON_FAILURE)
    is_stated = legacy_policy is not None or cursor.value is not None
    if is_stated and not is_job and policy.condition is RestartCondition.NONE:
        policy = replace(policy, attempts_max=0)  # see `RestartPolicy.is_forbidden`
    return policy


def _states_replicas_or_mode(service: ConfigCursor) -> bool:
    # Like Compose, the loader copies `scale` into a `deploy:` section that is there anyway.
    has_replicas = service.child("deploy", "replicas").is_set and not service.child("scale").is_set
    return has_replicas or service.child("deploy", "mode").is_set


def _parse_restart_condition(cursor: ConfigCursor, default: RestartCondition) -> RestartCondition:
    text = cursor.as_str()
    if not text:
        return default
    if text not in _RESTART_CONDITIONS:
        cursor.report_deploy_error(f"{text!r} is not a condition", "write any, on-failure or none")
    return _RESTART_CONDITIONS.get(text, default)


def _parse_max_attempts(cursor: ConfigCursor) -> int | None:
    attempts = cursor.as_optional_int()
    if attempts is not None and attempts < 0:
        cursor.report_deploy_error(f"{attempts} is not a number of attempts")
        return None
    return attempts


def _parse_legacy_restart(cursor: ConfigCursor) -> RestartPolicy | None:
    text = "no" if cursor.value is False else cursor.as_str()
    if not text:
        cursor.mark_as_read()
        return None
    word, colon, count = text.partition(":")
    condition = _LEGACY_RESTART_CONDITIONS.get(word)
    is_count = count.isascii() and count.isdecimal() and len(count) <= 9
    if condition is None or (colon and not (word == "on-failure" and is_count)):
        cursor.report_deploy_error(
            f"{text!r} is not a restart policy",
            "write no, always, on-failure[:3] or unless-stopped",
        )
        return None
    return RestartPolicy(condition, attempts_max=int(count) if colon else None)


def convert_update_policy(cursor: ConfigCursor, *, is_rollback: bool = False) -> UpdatePolicy:
    """Return `update_config` or `rollback_config` with its defaults."""
    default = UpdatePolicy(
        prefers_rollback=not is_rollback, has_default_order=True, has_default_monitor=True
    )
    if not cursor.value:
        return default
    action = cursor.child("failure_action").as_str()
    if action not in _FAILURE_ACTIONS or (is_rollback and action == "rollback"):
        known = "pause or continue" if is_rollback else "pause, continue or rollback"
        cursor.child("failure_action").report_deploy_error(
            f"{action!r} is not a valid action here", f"write {known}"
        )
    order = cursor.child("order").as_str()
    if order not in _UPDATE_ORDERS:
        cursor.child("order").report_deploy_error(
            f"{order!r} is not an update order", "write stop-first or start-first"
        )
    parallelism = cursor.child("parallelism").as_int(default.parallelism)
    if parallelism < 0:
        cursor.child("parallelism").report_deploy_error(
            f"{parallelism} is not a number of tasks", "write 0 for all at once"
        )
    ratio = cursor.child("max_failure_ratio").as_float()
    if not 0 <= ratio <= 1:
        cursor.child("max_failure_ratio").report_deploy_error(
            f"{ratio:g} is not a ratio from 0 to 1", "write 0 to 1"
        )
    return UpdatePolicy(
        parallelism=max(parallelism, 0),
        delay_s=cursor.child("delay").as_duration_s(default.delay_s),
        failure_action=_FAILURE_ACTIONS.get(action, default.failure_action),
        monitor_s=cursor.child("monitor").as_duration_s(default.monitor_s),
        failure_ratio_max=ratio if 0 <= ratio <= 1 else 0.0,
        order=_UPDATE_ORDERS.get(order, default.order),
        prefers_rollback=default.prefers_rollback and not action,
        has_default_order=not order,
        has_default_monitor=cursor.child("monitor").value is None,
    )
