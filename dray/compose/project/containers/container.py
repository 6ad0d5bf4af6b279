"""Converts a service's Compose keys to a `ContainerSpec`: image, command, security, logging."""

from __future__ import annotations

import json
import re
from typing import Final

from dray.compose.canonical.short_syntax import seccomp_file
from dray.compose.project.containers.health import environment, healthcheck, hooks
from dray.compose.project.containers.limits import devices, limits
from dray.compose.project.containers.mounts import file_mounts, mounts
from dray.compose.project.reader import ConfigCursor
from dray.model import (
    ContainerSpec,
    CredentialSpec,
    EnvVar,
    ImageOptions,
    Logging,
    PullPolicy,
    Security,
)

__all__ = ["container", "default_image"]

STOP_GRACE_S: Final = 10.0  # Docker's and Compose's default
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
_SECURITY_KEYS: Final = frozenset(
    {
        "privileged",
        "read_only",
        "cap_add",
        "cap_drop",
        "security_opt",
        "userns_mode",
        "pid",
        "ipc",
        "uts",
        "cgroup",
        "cgroup_parent",
        "device_cgroup_rules",
        "sysctls",
        "use_api_socket",
        "credential_spec",
    }
)
_SIGNAL_PATTERN: Final = re.compile(r"(SIG)?[A-Z][A-Z0-9+-]{1,15}|[1-9][0-9]?")


def default_image(project: str, service: str) -> str:
    """Return how Compose names the image of a service that is only built."""
    return f"{project}-{service}"


def container(service: ConfigCursor, project: str) -> ContainerSpec:
    """Return the container of one service."""
    name = service.name
    return ContainerSpec(
        image=_convert_image(service, default_image(project, name)),
        entrypoint=service.at("entrypoint").maybe_strings(),
        command=service.at("command").maybe_strings(),
        environment=_service_environment(service),
        user=service.at("user").text(),
        group_add=service.at("group_add").texts(),
        working_dir=service.at("working_dir").text(),
        hostname=service.at("hostname").text() or None,
        domainname=service.at("domainname").text(),
        labels=service.at("labels").pairs(),
        annotations=service.at("annotations").pairs(),
        init=service.at("init").maybe_flag(),
        tty=service.at("tty").flag(),
        stdin_open=service.at("stdin_open").flag(),
        stop_signal=_parse_stop_signal(service.at("stop_signal")),
        stop_grace_s=service.at("stop_grace_period").duration(STOP_GRACE_S),
        mounts=mounts(service),
        configs=file_mounts(service.at("configs"), "/"),
        secrets=file_mounts(service.at("secrets"), "/run/secrets/"),
        devices=devices(service.at("devices")),
        healthcheck=healthcheck(service.at("healthcheck")),
        post_start=hooks(service.at("post_start")),
        pre_stop=hooks(service.at("pre_stop")),
        logging=_convert_logging(service.at("logging")),
        dns=service.at("dns").texts(),
        dns_search=service.at("dns_search").texts(),
        dns_opt=service.at("dns_opt").texts(),
        extra_hosts=_parse_extra_hosts(service.at("extra_hosts")),
        security=_convert_security(service),
        limits=limits(service),
        runtime=service.at("runtime").text(),
        isolation=service.at("isolation").text(),
    )


def _service_environment(service: ConfigCursor) -> tuple[EnvVar, ...]:
    """Return the variables from `env_file`, overridden by `environment`."""
    service.at("env_file").mark()  # their content comes with the view
    from_files = service.sheet.view.environments.get(service.name, {})
    values = dict(from_files) | {
        variable.name: variable.value for variable in environment(service.at("environment"))
    }
    return tuple(EnvVar(name, value) for name, value in sorted(values.items()))


def _convert_image(service: ConfigCursor, default: str) -> ImageOptions:
    policy, refresh_after_s = _parse_pull_policy(service.at("pull_policy"))
    after = service.at("pull_refresh_after")
    if after.is_given:
        policy, refresh_after_s = PullPolicy.REFRESH, after.duration()
    return ImageOptions(
        reference=service.at("image").text() or default,
        platform=service.at("platform").text(),
        pull_policy=policy,
        pull_refresh_after_s=refresh_after_s,
    )


def _parse_pull_policy(cursor: ConfigCursor) -> tuple[PullPolicy, float]:
    text = cursor.text()
    if (policy := _PULL_POLICIES.get(text)) is not None:
        return policy, 0.0
    age = _REFRESH_INTERVAL_BY_POLICY.get(text, text.removeprefix("every_"))
    if text in _REFRESH_INTERVAL_BY_POLICY or text.startswith("every_"):
        after = cursor.read_as(age).duration()
        return PullPolicy.REFRESH, after
    cursor.fault(
        f"{text!r} is not a pull policy",
        "write always, missing, never, daily, weekly, every_12h or build",
    )
    return PullPolicy.MISSING, 0.0


def _parse_stop_signal(cursor: ConfigCursor) -> str:
    text = cursor.text()
    if text and _SIGNAL_PATTERN.fullmatch(text) is None:
        cursor.fault(f"{text!r} is not a signal", "write it as SIGTERM or 15")
    return text


def _parse_extra_hosts(cursor: ConfigCursor) -> tuple[tuple[str, str], ...]:
    """Return (name, address) of `name=address`, `name:address` or a mapping."""
    if not isinstance(cursor.value, list):
        return tuple(
            (name, address)
            for name, entry in cursor.entries()
            for address in (entry.texts() if isinstance(entry.value, list) else (entry.text(),))
        )
    pairs: list[tuple[str, str]] = []
    for item in cursor.items():
        text = item.text()
        name, separator, address = text.partition("=" if "=" in text else ":")
        if not separator:
            item.fault(f"{text!r} has no address", "write it as name=address")
            continue
        pairs.append((name, address.removeprefix("[").removesuffix("]")))
    return tuple(pairs)


def _convert_logging(cursor: ConfigCursor) -> Logging:
    return Logging(cursor.at("driver").text(), cursor.at("options").pairs())


def _convert_security(service: ConfigCursor) -> Security:
    if not service.has_any(_SECURITY_KEYS):
        return Security()
    return Security(
        privileged=service.at("privileged").flag(),
        read_only=service.at("read_only").flag(),
        cap_add=service.at("cap_add").texts(),
        cap_drop=service.at("cap_drop").texts(),
        security_opt=_convert_security_options(service.at("security_opt")),
        userns_mode=service.at("userns_mode").text(),
        pid_mode=service.at("pid").text(),
        ipc_mode=service.at("ipc").text(),
        uts_mode=service.at("uts").text(),
        cgroup_mode=service.at("cgroup").text(),
        cgroup_parent=service.at("cgroup_parent").text(),
        device_cgroup_rules=service.at("device_cgroup_rules").texts(),
        sysctls=service.at("sysctls").pairs(),
        use_api_socket=service.at("use_api_socket").flag(),
        credential_spec=_convert_credential_spec(service.at("credential_spec")),
    )


def _convert_security_options(cursor: ConfigCursor) -> tuple[str, ...]:
    """Return the options; the engine takes the text of a seccomp profile, not its file."""
    return tuple(_inline_seccomp_profile(item) for item in cursor.items())


def _inline_seccomp_profile(cursor: ConfigCursor) -> str:
    path = seccomp_file(cursor.text())
    if path is None:
        return cursor.text()
    content = cursor.sheet.view.contents.get(cursor.path)
    if content is None:
        cursor.fault(f"there is no file {path}", "create it, or fix the path")
        return ""
    try:
        return f"seccomp={json.dumps(json.loads(content), separators=(',', ':'))}"
    except (ValueError, RecursionError):
        cursor.fault(f"{path} is not JSON", "write a seccomp profile")
        return ""


def _convert_credential_spec(cursor: ConfigCursor) -> CredentialSpec | None:
    if not cursor.is_given:
        return None
    return CredentialSpec(
        config=cursor.at("config").text(),
        file=cursor.at("file").text(),
        registry=cursor.at("registry").text(),
    )
