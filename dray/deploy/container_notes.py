"""Finds what containers would get from this computer under `docker compose`, and lack here."""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from dray.access.registry_logins import has_default_proxy
from dray.cluster.notices import Notice, NoticeKind
from dray.compose import Loaded
from dray.deploy.submission import list_mounted_files
from dray.model import ServiceSpec
lazy from dray.deploy.directories.modes import find_uniform_mode, guess_mode, is_mode_unknown

_DEFAULT_MODE: Final = 0o444


def list_local_notices(loaded: Loaded, environment: Mapping[str, str]) -> list[Notice]:
    """Return the warnings that depend on this computer's settings and files; blocks."""
    services = loaded.project.services
    executable = (
        Notice(
            NoticeKind.EXECUTABLE_FILE,
            path,
            f"{path} is executable here, but not in containers; "
            "to run it, add `mode: 0555` where a service mounts it",
            services=users,
        )
        for path, entry, users in list_mounted_files(loaded, lambda mode: mode == _DEFAULT_MODE)
        if _is_executable(entry.get("file", ""))
    )
    return [*_check_proxy(services, environment), *executable]


def _check_proxy(
    services: Sequence[ServiceSpec], environment: Mapping[str, str]
) -> Iterator[Notice]:
    sets_proxy = any(
        variable.name.lower() in ("http_proxy", "https_proxy", "all_proxy")
        for service in services
        for variable in service.task.container.environment
    )
    if services and not sets_proxy and has_default_proxy(environment):
        yield Notice(
            NoticeKind.CLIENT_PROXY,
            "",
            "containers do not get the proxies of Docker's config.json; "
            "if they need them, set http_proxy, https_proxy and no_proxy under `environment`",
            services=tuple(service.name for service in services),
        )


def _is_executable(path: str) -> bool:
    with contextlib.suppress(OSError):  # a missing file needs no note
        mode = os.stat(path).st_mode
        if mode & stat.S_IXUSR and is_mode_unknown(mode, find_uniform_mode(os.path.dirname(path))):
            with open(path, "rb") as file:
                mode = guess_mode(mode, file.read(4))
        return bool(mode & stat.S_IXUSR)
    return False
