"""Describes the builds of a loaded project for a node, which has none of its variables. Pure."""

from __future__ import annotations

import json
import os
from typing import Any

from dray.cluster.builds import BuildStep, BuildVariable
from dray.compose import Build, Loaded
from dray.deploy.images.build_variables import NODE_VARIABLE_PATTERN, pass_arguments, pass_secrets
from dray.utils.secret_text import list_secret_values


def describe_build_step(loaded: Loaded, build: Build) -> BuildStep:
    """Return a build with the values of its arguments and secrets.

    Raises:
        FailedPrecondition: A secret has no value, or no variable can hold it.
    """
    definitions, secrets = pass_secrets(loaded, build)
    resolved, arguments = pass_arguments(loaded, build, {}, NODE_VARIABLE_PATTERN)
    mounts: Any = build.options.get("secrets") or ()
    used = {mount["source"]: definitions.get(mount["source"]) or {} for mount in mounts}
    sources = {
        name: {key: definition[key] for key in ("file", "environment") if key in definition}
        for name, definition in used.items()
    }
    services: Any = loaded.config["services"]
    variables = sorted((arguments | secrets | _list_decrypted(loaded, resolved)).items())
    return BuildStep(
        build.service,
        build.image,
        json.dumps(resolved.options, sort_keys=True),
        json.dumps(sources, sort_keys=True),
        tuple(BuildVariable(name, os.fsencode(value)) for name, value in variables),
        services[build.service].get("platform") or "",
    )


def _list_decrypted(loaded: Loaded, build: Build) -> dict[str, str]:
    """Return the values in a build that may come from an encrypted env file, as variables.

    BuildKit prints them with each step, and a node hides the value of every variable in the log.
    """
    if not loaded.has_encrypted_variables:
        return {}
    options: Any = build.options
    printed = "\n".join(filter(None, (options.get("dockerfile_inline"), *options["args"].values())))
    values = (value for value in list_secret_values(loaded.variables.values()) if value in printed)
    return {f"DRAY_BUILD_HIDDEN_{index}": value for index, value in enumerate(values)}
