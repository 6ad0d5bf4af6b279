"""Adds a size limit to container logs that would have none, and locates their files."""

from __future__ import annotations

import posixpath
from dataclasses import replace
from typing import Final

from dray.model import Logging, string_map
from dray.node.runtime.docker.core.answers import EngineJson

JSON_DRIVER: Final = "json-file"  # the only one of Docker's drivers whose files have no limit
_SERVICE_LIMITS: Final = {"max-size": "10m", "max-file": "5"}
# A reader that falls more than a file behind loses lines, and `dray run` may print a database dump.
_JOB_LIMITS: Final = {"max-size": "1g", "max-file": "2"}


def may_be_unlimited(logging: Logging) -> bool:
    """Return whether a container's log has a limit only if the engine's defaults give it one."""
    return logging.driver in ("", JSON_DRIVER) and "max-size" not in dict(logging.options)


def add_default_rotation(logging: Logging, engine: Logging, *, is_job: bool) -> Logging:
    """Return a container's logging with dray's limits, unless it or the engine has its own."""
    # The engine's default options apply to containers with its default driver.
    inherited = engine.options if logging.driver in ("", engine.driver) else ()
    effective = Logging(logging.driver or engine.driver, (*inherited, *logging.options))
    if not may_be_unlimited(effective):
        return logging
    limits = _JOB_LIMITS if is_job else _SERVICE_LIMITS
    added = {name: value for name, value in limits.items() if name not in dict(effective.options)}
    return replace(logging, options=string_map(dict(logging.options) | added))


def find_rotated_files(details: EngineJson) -> tuple[str, int] | None:
    """Return a log's newest file and how many files it may have; None: it is not rotated.

    Args:
        details: The response of `GET /containers/{id}/json`.
    """
    config = (details.get("HostConfig") or {}).get("LogConfig") or {}
    driver, options = config.get("Type"), config.get("Config") or {}
    directory = posixpath.dirname(details.get("HostnamePath") or "")
    if driver == JSON_DRIVER:
        path = details.get("LogPath") if "max-size" in options else ""
        count = options.get("max-file", "1")
    elif driver == "local":
        path, count = f"{directory}/local-logs/container.log", options.get("max-file", "5")
    else:  # the engine's cache of a log that goes elsewhere
        path, count = f"{directory}/container-cached.log", options.get("cache-max-file", "5")
    return (path, int(count)) if path and count.isdecimal() else None
