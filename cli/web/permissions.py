"""Asks the scheduler which of the dashboard's actions a user may take.

The response only decides which buttons are shown. The scheduler authorizes every action again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from dray.cli.dashboard.page_loaders import PageDataSources
from dray.errors import DrayError

RPC_BY_ACTION: Final = {
    "restart": "ControlServices",
    "scale": "ScaleServices",
    "stop": "ControlServices",
    "start": "ControlServices",
    "revert": "RevertService",
    "promote": "PromoteService",
    "run": "RunService",
    "deploy": "RunSync",
    "shell": "Exec",
    "backup": "BackUpVolume",
    "restore": "RestoreVolume",
    "drain": "UpdateNode",
    "activate": "UpdateNode",
    "silence": "SetSilence",
    "unsilence": "SetSilence",
}
TTL_S: Final = 15.0  # a changed role shows after this time
TIMEOUT_S: Final = 3.0
RETRY_INTERVAL_S: Final = 2.0
PROJECTS_PER_CALL_MAX: Final = 256  # the scheduler's limit; a panel has fewer rows
_RPCS: Final = frozenset(RPC_BY_ACTION.values())


@dataclass(frozen=True, slots=True)
class Permissions:
    """The RPCs that a user may call, by project; "" stands for the cluster.

    Attributes:
        problem: Why all RPCs are assumed in some project; empty: they are not.
    """

    rpcs_by_project: Mapping[str, frozenset[str]]
    problem: str = ""

    def allows(self, action: str, project: str = "") -> bool:
        """Return whether an action would be authorized."""
        return RPC_BY_ACTION[action] in self.rpcs_by_project.get(project, ())


async def is_denied(sources: PageDataSources, rpc: str, project: str) -> bool:
    """Return whether a call would be refused, without the audit log entry of a refusal."""
    reply = await sources.client.check_permissions([rpc], [project])
    return not any(rpc in item.methods for item in reply.permissions)


class _Entry(NamedTuple):
    rpcs: frozenset[str]
    expires_s: float
    problem: str = ""  # why `rpcs` is only assumed


class PermissionCache:
    """One user's permissions.

    While no scheduler responds, the last known ones stay. Without any, every button is shown: a
    missing one would look like a missing right, and a preview reports a refusal.
    """

    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}
        self._lock = asyncio.Lock()  # a page's panels load at once, and share one call

    async def fetch(self, sources: PageDataSources, projects: Iterable[str]) -> Permissions:
        """Return the permissions in the cluster and in some projects."""
        names = [*dict.fromkeys(("", *projects))][:PROJECTS_PER_CALL_MAX]
        async with self._lock:
            now_s, entries = sources.clock.monotonic_s(), self._entries
            # A call without a connection would delay the panels that show the last known state.
            is_connected = not sources.cluster.is_disconnected_for(0.0, sources.clock.unix_s())
            due = [name for name in names if name not in entries or entries[name].expires_s < now_s]
            if due and is_connected:
                kept = entries if len(entries) < PROJECTS_PER_CALL_MAX else self._select(names)
                self._entries = kept | await self._ask(sources, due)
            selected = self._select(names)
            problem = max((entry.problem for entry in selected.values()), default="")
            return Permissions({name: entry.rpcs for name, entry in selected.items()}, problem)

    def _select(self, names: Sequence[str]) -> dict[str, _Entry]:
        return {name: self._entries[name] for name in names if name in self._entries}

    async def _ask(self, sources: PageDataSources, names: Sequence[str]) -> dict[str, _Entry]:
        try:
            async with asyncio.timeout(TIMEOUT_S):
                reply = await sources.client.check_permissions(sorted(_RPCS), names)
        except (DrayError, TimeoutError) as error:
            expires_s = sources.clock.monotonic_s() + RETRY_INTERVAL_S
            assumed = _Entry(_RPCS, 0.0, str(error) or f"no response within {TIMEOUT_S:g} s")
            last = (self._entries.get(name, assumed) for name in names)
            return {
                name: entry._replace(expires_s=expires_s)
                for name, entry in zip(names, last, strict=True)
            }
        rpcs = {item.project: frozenset(item.methods) for item in reply.permissions}
        expires_s = sources.clock.monotonic_s() + TTL_S
        return {name: _Entry(rpcs.get(name, frozenset()), expires_s) for name in names}
