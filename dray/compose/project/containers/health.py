"""Converts a service's `healthcheck`, lifecycle hooks and `environment` to the model."""

from __future__ import annotations

from dray.compose.project.reader import ConfigCursor
from dray.model import EnvVar, Healthcheck, HealthcheckKind, Hook

__all__ = ["environment", "healthcheck", "hooks"]


def healthcheck(cursor: ConfigCursor) -> Healthcheck | None:
    """Return the health check of a service; None: the image's own."""
    if not cursor.is_given:
        return None
    kind, command = _parse_healthcheck_test(cursor)
    return Healthcheck(
        kind=kind,
        command=command,
        interval_s=cursor.at("interval").maybe_duration(),
        timeout_s=cursor.at("timeout").maybe_duration(),
        start_period_s=cursor.at("start_period").maybe_duration(),
        start_interval_s=cursor.at("start_interval").maybe_duration(),
        retries=_parse_retries(cursor.at("retries")),
    )


def _parse_healthcheck_test(cursor: ConfigCursor) -> tuple[HealthcheckKind, tuple[str, ...]]:
    test = cursor.at("test")
    words = test.texts()
    if isinstance(test.value, str):
        words = ("CMD-SHELL", *words)
    if cursor.at("disable").flag():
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
            test.items()[2].ignore("CMD-SHELL uses only the first string")
        return HealthcheckKind.SHELL, (rest[0],)
    if first in ("CMD", "CMD-SHELL"):
        test.fault(f"{first} needs a command")
    else:
        test.fault(f"starts with {first!r}", "start it with CMD, CMD-SHELL or NONE")
    return HealthcheckKind.INHERIT, ()


def _parse_retries(cursor: ConfigCursor) -> int | None:
    retries = cursor.maybe_integer()
    if retries is not None and retries < 0:
        cursor.fault(f"{retries} is not a number of retries")
        return None
    return retries


def hooks(cursor: ConfigCursor) -> tuple[Hook, ...]:
    """Return the commands of `post_start` or `pre_stop`, in order."""
    return tuple(_convert_hook(item) for item in cursor.items())


def _convert_hook(cursor: ConfigCursor) -> Hook:
    command = cursor.at("command").texts()
    if not command:
        cursor.fault("has no command")
    return Hook(
        command=command,
        user=cursor.at("user").text(),
        privileged=cursor.at("privileged").flag(),
        working_dir=cursor.at("working_dir").text(),
        environment=environment(cursor.at("environment")),
    )


def environment(cursor: ConfigCursor) -> tuple[EnvVar, ...]:
    """Return the variables of an `environment`; null removes one that the image sets."""
    if isinstance(cursor.value, list):
        pairs = (text.partition("=") for text in cursor.texts())
        values = {name: value if equals else None for name, equals, value in pairs}
    else:
        values = {
            name: entry.text() if entry.is_given else None for name, entry in cursor.entries()
        }
    cursor.mark()
    return tuple(EnvVar(name, value) for name, value in sorted(values.items()))
