"""Translates a service's `build:` section into a `docker build` command line. Pure.

Every key is passed to Docker. Keys that only BuildKit supports make it `docker buildx build`.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from dray.compose import Build

# buildx timestamps its default attestations, which would give every build a new image id.
BUILD_ENVIRONMENT: Final = {"BUILDX_NO_DEFAULT_ATTESTATIONS": "1"}
_REMOTE_PREFIXES: Final = ("git://", "git@", "github.com/", "http://", "https://", "ssh://")
_BUILDX_ONLY_KEYS: Final = (
    "additional_contexts",
    "cache_to",
    "entitlements",
    "no_cache_filter",
    "privileged",
    "provenance",
    "sbom",
)
# Compose key to flag: single values, repeatable values, mappings and booleans.
_SINGLE_VALUE_FLAGS: Final = {
    "network": "--network",
    "isolation": "--isolation",
    "provenance": "--provenance",
    "sbom": "--sbom",
    "shm_size": "--shm-size",
    "target": "--target",
}
_REPEATED_FLAGS: Final = {
    "cache_from": "--cache-from",
    "cache_to": "--cache-to",
    "entitlements": "--allow",
    "no_cache_filter": "--no-cache-filter",
    "ssh": "--ssh",
    "tags": "--tag",
}
_KEY_VALUE_FLAGS: Final = {
    "additional_contexts": "--build-context",
    "args": "--build-arg",
    "labels": "--label",
}
_BOOLEAN_FLAGS: Final = {"no_cache": "--no-cache", "pull": "--pull"}


@dataclass(frozen=True, slots=True)
class BuildCommand:
    """A call that builds one image.

    Attributes:
        service: Whose image.
        image: Its reference.
        command: The command line.
        stdin: What it reads: an inline Dockerfile; empty: nothing.
    """

    service: str
    image: str
    command: tuple[str, ...]
    stdin: str = ""


def override_build(
    build: Build, arguments: Sequence[str], ssh: Sequence[str] = (), **switches: bool
) -> Build:
    """Return a build with further NAME[=VALUE] arguments, SSH agents, and the true switches."""
    options: dict[str, Any] = {**build.options, **{key: True for key in switches if switches[key]}}
    if ssh:
        ids = {entry.partition("=")[0] for entry in ssh}
        others = (item for item in options.get("ssh") or () if item.partition("=")[0] not in ids)
        options["ssh"] = [*others, *ssh]
    parts = (argument.partition("=") for argument in arguments)
    added = {name: value if has_value else None for name, has_value, value in parts}
    return replace(build, options={**options, "args": {**(options.get("args") or {}), **added}})


def make_build_command(
    build: Build, secrets: Mapping[str, Any], images: Mapping[str, str], platform: str = ""
) -> BuildCommand:
    """Return the call that builds an image.

    Args:
        secrets: The project's secrets as the canonical config has them.
        images: Image of every service that is built, for contexts that are other services.
        platform: The service's own platform; empty: it names none.
    """
    options: Mapping[str, Any] = build.options
    is_buildx = any(options.get(key) for key in _BUILDX_ONLY_KEYS)
    command = ["docker", "buildx", "build", "--load"] if is_buildx else ["docker", "build"]
    command += ["--tag", build.image]
    for key, flag in _SINGLE_VALUE_FLAGS.items():
        if options.get(key):
            command += [flag, str(options[key])]
    for key, flag in _REPEATED_FLAGS.items():
        for value in options.get(key) or ():
            command += [flag, str(value)]
    for key, flag in _KEY_VALUE_FLAGS.items():
        for name, value in (options.get(key) or {}).items():
            command += [flag, _format_key_value(key, name, value, images)]
    command += [flag for key, flag in _BOOLEAN_FLAGS.items() if options.get(key)]
    command += _flags_with_other_syntax(options, secrets, platform)
    context = str(options.get("context") or ".")
    inline = options.get("dockerfile_inline") or ""
    if inline:
        command += ["--file", "-"]
    elif options.get("dockerfile"):
        command += ["--file", _resolve_dockerfile_path(context, str(options["dockerfile"]))]
    return BuildCommand(build.service, build.image, (*command, context), inline)


def is_remote_context(context: str) -> bool:
    """Return whether a context is a git repository or an archive that Docker fetches."""
    return context.startswith(_REMOTE_PREFIXES)


def _resolve_dockerfile_path(context: str, path: str) -> str:
    """Return a Dockerfile's path: it is relative to a context on disk, and inside a remote one."""
    return path if is_remote_context(context) else posixpath.join(context, path)


def _format_key_value(key: str, name: str, value: Any, images: Mapping[str, str]) -> str:
    if value is None:
        return name  # its value is the variable of that name
    text = str(value)
    if key == "additional_contexts" and text.startswith("service:"):
        text = f"docker-image://{images.get(text.removeprefix('service:'), text)}"
    return f"{name}={text}"


def _flags_with_other_syntax(
    options: Mapping[str, Any], secrets: Mapping[str, Any], platform: str
) -> list[str]:
    """Return the flags whose syntax differs between Compose and `docker build`."""
    command: list[str] = []
    for host in options.get("extra_hosts") or ():
        command += ["--add-host", str(host).replace("=", ":", 1)]
    platforms = options.get("platforms") or ([platform] if platform else [])
    if platforms:
        command += ["--platform", ",".join(map(str, platforms))]
    if options.get("privileged"):
        command += ["--allow", "security.insecure"]
    for name, limit in (options.get("ulimits") or {}).items():
        soft_and_hard = (
            f"{limit['soft']}:{limit['hard']}" if isinstance(limit, Mapping) else str(limit)
        )
        command += ["--ulimit", f"{name}={soft_and_hard}"]
    for mount in options.get("secrets") or ():
        command += ["--secret", _format_secret_option(mount, secrets)]
    return command


def _format_secret_option(mount: Mapping[str, Any], secrets: Mapping[str, Any]) -> str:
    source = str(mount["source"])
    definition = secrets.get(source) or {}
    name = str(mount.get("target") or source)
    if definition.get("environment"):
        return f"id={name},env={definition['environment']}"
    return f"id={name},src={definition.get('file') or source}"
