"""Gives a build the project's values of its secrets and arguments, and hides the secret ones. Pure.

Docker sees only its process's environment, which lacks the variables of env files. Other users of a
computer can read a command line, but not an environment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final, cast

from dray.compose import Build, Loaded
from dray.errors import FailedPrecondition
from dray.utils.secret_text import hide_value

_VARIABLE_BYTES_MAX: Final = 130_000  # Linux refuses a variable of 128 KiB
# Docker and its credential helpers read these, so an argument must not set them.
_DOCKER_VARIABLE_PATTERN: Final = re.compile(
    r"(ACTIONS|AWS|AZURE|BUILDKIT|BUILDX|CLOUDSDK|DOCKER|GOOGLE|SSH)_.*|.*_PROXY", re.IGNORECASE
)
# A node's command has no credential helpers, but runs as root: only these could redirect it.
NODE_VARIABLE_PATTERN: Final = re.compile(
    r"(BUILDKIT|BUILDX|EXPERIMENTAL|LD|OTEL|SSL_CERT)_.*|GCONV_PATH|HOME|PATH|TMPDIR"
    r"|DOCKER_(API|AUTH_CONFIG|BUILDKIT|CERT|CLI_|CON|CUSTOM|DEFAULT|HOST|TLS).*"
    r"|GIT_(ASKPASS|CONFIG|EXEC|PROXY|SSH|TEMPLATE|TRACE).*|SSH_ASKPASS.*"
)


def pass_arguments(
    loaded: Loaded,
    build: Build,
    environment: Mapping[str, str],
    reserved: re.Pattern[str] = _DOCKER_VARIABLE_PATTERN,
) -> tuple[Build, dict[str, str]]:
    """Return the build with the values of its arguments, and the secret ones as variables.

    An argument without a value takes the project's variable, as in Compose.
    """
    given: Any = build.options.get("args") or {}
    arguments: dict[str, str | None] = {}
    variables = {}
    for name, written in given.items():
        value = arguments[name] = loaded.variables.get(name) if written is None else str(written)
        if value is None or hide_value(name, value) == value:
            continue
        if environment.get(name) == value or not reserved.fullmatch(name):
            arguments[name], variables[name] = None, value
    return replace(build, options={**build.options, "args": arguments}), variables


def pass_secrets(loaded: Loaded, build: Build) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the definitions of a build's secrets, and the variables that they refer to.

    Docker reads only plain files itself; it gets every other secret as the loader has resolved it.

    Raises:
        FailedPrecondition: A secret has no value, or no variable can hold it.
    """
    definitions = dict(cast("dict[str, Any]", loaded.config.get("secrets") or {}))
    mounts: Any = build.options.get("secrets") or ()
    contents = {item.key: item.content for item in loaded.project.secrets if not item.stored_key}
    variables = {}
    for index, key in enumerate(sorted({mount["source"] for mount in mounts})):
        variable = (definitions.get(key) or {}).get("environment")
        if not variable and key not in loaded.resolved_secrets:
            continue
        if key not in contents:  # Docker would build with an empty value
            raise FailedPrecondition(
                f"the build of {build.service} needs the secret {key}, but {variable} is not set",
                hint="export it or set it in .env; a build cannot use a value that the cluster has",
            )
        if b"\0" in contents[key] or len(contents[key]) > _VARIABLE_BYTES_MAX:
            raise FailedPrecondition(
                f"cannot pass the secret {key} to the build of {build.service}: "
                f"it is binary or larger than {_VARIABLE_BYTES_MAX:,} bytes",
                hint="use a plain file for it",
            )
        name = f"DRAY_BUILD_SECRET_{index}"
        definitions[key], variables[name] = {"environment": name}, os.fsdecode(contents[key])
    return definitions, variables
