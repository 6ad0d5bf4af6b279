"""Chooses the login with which the plugin runs a command. It never leads to another cluster."""

from __future__ import annotations

import contextlib
import fnmatch
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Final

from dray.clock import SystemClock
from dray.contexts.saved_context import NODE_CONTEXT, SavedContext
from dray.contexts.store import ContextStore, config_directory, has_node_context, read_node_context
from dray.errors import DrayError

if TYPE_CHECKING:
    from dray.machine.compose_plugin import ImportedProject

_CREDENTIAL_VARIABLES: Final = ("DRAY_DEPLOY_KEY", "DRAY_TLS_KEY")
_PROBE_TIMEOUT_S: Final = 3.0


def choose_context(project: ImportedProject, environment: Mapping[str, str]) -> str:
    """Return the name of a context; empty: the variables log in to that cluster, or fail.

    A user's own login comes first if it can do all that the node's can. Without any, the node's is
    named too: that fails with the reason, where the current context may be another cluster's.
    """
    is_secret_missing = "" in map(environment.get, _CREDENTIAL_VARIABLES)
    if is_secret_missing and not environment.get("DRAY_DEPLOY_KEY"):
        return ""  # the settings refuse it; a saved login may have more rights than the CI job
    contexts = ContextStore(config_directory(environment))
    if any(map(environment.get, _CREDENTIAL_VARIABLES)) and _leads_to(project, environment):
        return ""
    logins = [
        saved
        for saved in _read_contexts(contexts, environment.get("DRAY_CONTEXT", ""))
        if saved.cluster_id and saved.cluster_id == project.cluster_id
    ]
    now_unix_s = SystemClock().unix_s()
    best = min(logins, key=lambda saved: _rank(saved, project.name, now_unix_s), default=None)
    return best.name if best else NODE_CONTEXT


def has_node_login(project: ImportedProject) -> bool:
    """Return whether the user can read the node's login, and that has a project."""
    return has_node_context() and project.name in read_node_context().projects


def _read_contexts(contexts: ContextStore, preferred: str) -> Iterator[SavedContext]:
    names = (preferred, contexts.current_name(), *contexts.list_names(), NODE_CONTEXT)
    for name in filter(None, dict.fromkeys(names)):
        with contextlib.suppress(DrayError):  # a damaged context is no login
            yield contexts.read(name)


def _rank(saved: SavedContext, project: str, now_unix_s: float) -> tuple[bool, bool, bool]:
    """Return a key that is lowest for a login with the rights that Compose had."""
    has_project = any(fnmatch.fnmatchcase(project, pattern) for pattern in saved.projects)
    is_expired = saved.cert_expires_unix_s <= now_unix_s
    return is_expired, not (has_project or saved.role == "admin"), saved.role == "tenant"


def _leads_to(project: ImportedProject, environment: Mapping[str, str]) -> bool:
    """Return whether the variables log in to a project's cluster; only it can tell."""
    import asyncio

    from dray.contexts.connection import open_connection
    from dray.contexts.settings import ConnectionSettings

    async def ask() -> bool:
        settings = ConnectionSettings.load({}, environment)
        async with asyncio.timeout(_PROBE_TIMEOUT_S), open_connection(settings) as client:
            await client.get_cluster_info()
            return client.cluster_id == project.cluster_id

    try:
        return asyncio.run(ask())
    except DrayError, TimeoutError:  # then the saved logins remain
        return False
