"""Converts a service's `healthcheck`, lifecycle hooks and `environment` to the model."""

from __future__ import annotations

from dray.compose.project.reader import ConfigCursor
from dray.model import EnvVar, Healthcheck, HealthcheckKind, Hook

__all__ = ["convert_environment", "convert_healthcheck", "convert_hooks"]


def convert_healthcheck(cursor: ConfigCursor) -> Healthcheck | None:
    """Return the health check of a service; None: the image's own."""
    if not cursor.is_set:
        return None
    kind, command = _parse_healthcheck_test(cursor)
    return Healthcheck(
        kind=kind,
        command=command,
        interval_s=cursor.child("interval").as_optional_duration_s(),
        timeout_s=cursor.child("timeout").as_optional_duration_s(),
        start_period_s=cursor.child("start_period").as_optional_duration_s(),
        start_interval_s=cursor.child("start_interval").as_optional_duration_s(),
        retries=_parse_retries(cursor.child("retries")),
    )


def _parse_healthcheck_test(cursor: ConfigCursor) -> tuple[HealthcheckKind, tuple[str, ...]]:
    test = cursor.child("test")
    words = test.as_strings()
    if isinstance(test.value, str):
        words = ("CMD-SHELL", *words)
    if cursor.child("disable").as_bool():
        return HealthcheckKind.DISABLED, ()
    if not words:
        return HealthcheckKind.INHERIT, ()
    first, *rest = words
    if first == "NONE":
        return HealthcheckKind.DISABLED, ()
    if first == "CMD" and rest:
        return HealthcheckKind.EXEC, tuple(rest)
    if first == "CMD-SHELL" and rest:
        if len(rest) > 1:  # the others are arguments of the shell, which a command rarely reads
            test.items()[2].report_ignored("CMD-SHELL uses only the first string")
        return HealthcheckKind.SHELL, (rest[0],)
    if first in ("CMD", "CMD-SHELL"):
        test.report_deploy_error(f"{first} needs a command")
    else:
        test.report_deploy_error(f"starts with {first!r}", "start it with CMD, CMD-SHELL or NONE")
    return HealthcheckKind.INHERIT, ()


def _parse_retries(cursor: ConfigCursor) -> int | None:
    retries = cursor.as_optional_int()
    if retries is not None and retries < 0:
        cursor.report_deploy_error(f"{retries} is not a number of retries")
        return None
    return retries


def convert_hooks(cursor: ConfigCursor) -> tuple[Hook, ...]:
    """Return the commands of `post_start` or `pre_stop`, in order."""
    return tuple(_convert_hook(item) for item in cursor.items())


def _convert_hook(cursor: ConfigCursor) -> Hook:
    command = cursor.child("command").as_strings()
    if not command:
        cursor.report_deploy_error("has no command")
    return Hook(
        command=command,
        user=cursor.child("user").as_str(),
        privileged=cursor.child("privileged").as_bool(),
        working_dir=cursor.child("working_dir").as_str(),
        environment=convert_environment(cursor.child("environment")),
    )


def convert_environment(cursor: ConfigCursor) -> tuple[EnvVar, ...]:
    """Return the variables of an `environment`; null removes one that the image sets."""
    if isinstance(cursor.value, list):
        pairs = (text.partition("=") for text in cursor.as_strings())
        values = {name: value if equals else None for name, equals, value in pairs}
    else:
        values = {
            name: entry.as_str() if entry.is_set else None for name, entry in cursor.entries()
        }
    cursor.mark_as_read()
    return tuple(EnvVar(name, value) for name, value in sorted(values.items()))
