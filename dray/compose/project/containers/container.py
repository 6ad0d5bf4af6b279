"""Converts a service's Compose keys to a `ContainerSpec`: image, command, security, logging."""

from __future__ import annotations

import json
from typing import Final

from dray.compose.canonical.short_syntax import seccomp_profile_path
from dray.compose.project.containers.limits import convert_devices, convert_limits
from dray.compose.project.containers.mounts import convert_file_mounts, convert_mounts
from dray.compose.project.containers.simple_keys import convert_simple_keys
from dray.compose.project.reader import ConfigCursor
from dray.model import (
    ContainerSpec,
    CredentialSpec,
    EnvVar,
    Healthcheck,
    HealthcheckKind,
    Hook,
    ImageOptions,
    Logging,
    PullPolicy,
    Security,
)

DEFAULT_STOP_GRACE_S: Final = 10.0  # Docker's and Compose's default
_PULL_POLICIES: Final = {
    "": PullPolicy.MISSING,
    "missing": PullPolicy.MISSING,
    "if_not_present": PullPolicy.MISSING,
    "always": PullPolicy.ALWAYS,
    "never": PullPolicy.NEVER,
    # What the client built and pushed is a new reference each time: fetched when it is not there.
    "build": PullPolicy.MISSING,
}
_REFRESH_INTERVAL_BY_POLICY: Final = {"refresh": "1d", "daily": "1d", "weekly": "1w"}


def default_image_name(project: str, service: str) -> str:
    """Return how Compose names the image of a service that is only built."""
    return f"{project}-{service}"


def convert_container(service: ConfigCursor, project: str) -> ContainerSpec:
    """Return the container of one service."""
    name = service.name
    entrypoint = service.child("entrypoint").as_optional_strings()
    command = service.child("command").as_optional_strings()
    if entrypoint is None:
        command = command or None  # as under Compose, Docker runs the image's for an empty one
    return ContainerSpec(
        image=_convert_image(service, default_image_name(project, name)),
        entrypoint=entrypoint,
        command=command,
        environment=_service_environment(service),
        hostname=service.child("hostname").as_str() or None,
        labels=service.child("labels").as_string_map(),
        stop_grace_s=service.child("stop_grace_period").as_duration_s(DEFAULT_STOP_GRACE_S),
        mounts=convert_mounts(service),
        configs=convert_file_mounts(service.child("configs"), "/"),
        secrets=convert_file_mounts(service.child("secrets"), "/run/secrets/"),
        devices=convert_devices(service.child("devices")),
        healthcheck=convert_healthcheck(service.child("healthcheck")),
        post_start=convert_hooks(service.child("post_start")),
        pre_stop=convert_hooks(service.child("pre_stop")),
        logging=_convert_logging(service.child("logging")),
        extra_hosts=_parse_extra_hosts(service.child("extra_hosts")),
        security=_convert_security(service),
        limits=convert_limits(service),
        **convert_simple_keys(service),
    )


def _service_environment(service: ConfigCursor) -> tuple[EnvVar, ...]:
    """Return the variables from `env_file`, overridden by `environment`."""
    service.child("env_file").mark_as_read()  # their content comes with the view
    from_files = service.state.canonical.environments.get(service.name, {})
    values = dict(from_files) | {
        variable.name: variable.value
        for variable in convert_environment(service.child("environment"))
    }
    return tuple(EnvVar(name, value) for name, value in sorted(values.items()))


def _convert_image(service: ConfigCursor, default: str) -> ImageOptions:
    policy, refresh_after_s = _parse_pull_policy(service.child("pull_policy"))
    after = service.child("pull_refresh_after")
    if after.is_set:
        policy, refresh_after_s = PullPolicy.REFRESH, after.as_duration_s()
    return ImageOptions(
        reference=service.child("image").as_str() or default,
        platform=service.child("platform").as_str(),
        pull_policy=policy,
        pull_refresh_after_s=refresh_after_s,
    )


def _parse_pull_policy(cursor: ConfigCursor) -> tuple[PullPolicy, float]:
    text = cursor.as_str()
    if (policy := _PULL_POLICIES.get(text)) is not None:
        return policy, 0.0
    age = _REFRESH_INTERVAL_BY_POLICY.get(text, text.removeprefix("every_"))
    if text in _REFRESH_INTERVAL_BY_POLICY or text.startswith("every_"):
        after = cursor.with_value(age).as_duration_s()
        return PullPolicy.REFRESH, after
    cursor.report_deploy_error(
        f"{text!r} is not a pull policy",
        "write always, missing, never, daily, weekly, every_12h or build",
    )
    return PullPolicy.MISSING, 0.0


def _parse_extra_hosts(cursor: ConfigCursor) -> tuple[tuple[str, str], ...]:
    """Return (name, address) of `name=address`, `name:address` or a mapping."""
    if not isinstance(cursor.value, list):
        return tuple(
            (name, address)
            for name, entry in cursor.entries()
            for address in (
                entry.as_strings() if isinstance(entry.value, list) else (entry.as_str(),)
            )
        )
    pairs: list[tuple[str, str]] = []
    for item in cursor.items():
        text = item.as_str()
        name, separator, address = text.partition("=" if "=" in text else ":")
        if not separator:
            item.report_deploy_error(f"{text!r} has no address", "write it as name=address")
            continue
        pairs.append((name, address.removeprefix("[").removesuffix("]")))
    return tuple(pairs)


def _convert_logging(cursor: ConfigCursor) -> Logging:
    return Logging(cursor.child("driver").as_str(), cursor.child("options").as_string_map())


def _convert_security(service: ConfigCursor) -> Security:
    return Security(
        security_opt=_convert_security_options(service.child("security_opt")),
        use_api_socket=service.child("use_api_socket").as_bool(),
        credential_spec=_convert_credential_spec(service.child("credential_spec")),
        **convert_simple_keys(service, "security"),
    )


def _convert_security_options(cursor: ConfigCursor) -> tuple[str, ...]:
    """Return the options; the engine takes the text of a seccomp profile, not its file."""
    return tuple(_inline_seccomp_profile(item) for item in cursor.items())


def _inline_seccomp_profile(cursor: ConfigCursor) -> str:
    path = seccomp_profile_path(cursor.as_str())
    if path is None:
        return cursor.as_str()
    content = cursor.state.canonical.contents.get(cursor.path)
    if content is None:
        missing = f"there is no file {path}", "create it, or fix the path"
        cursor.report_deploy_error(*cursor.state.canonical.read_failures.get(cursor.path, missing))
        return ""
    try:
        return f"seccomp={json.dumps(json.loads(content), separators=(',', ':'))}"
    except ValueError, RecursionError:
        cursor.report_deploy_error(f"{path} is not JSON", "write a seccomp profile")
        return ""


def _convert_credential_spec(cursor: ConfigCursor) -> CredentialSpec | None:
    if not cursor.is_set:
        return None
    return CredentialSpec(
        config=cursor.child("config").as_str(),
        file=cursor.child("file").as_str(),
        registry=cursor.child("registry").as_str(),
    )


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
