"""Runs the operator's `on_entry_change` command, which moves a cloud's floating IP."""

from __future__ import annotations

import json
import shlex
from typing import Final

from dray.clock import Clock
from dray.daemon.log import Logger
from dray.model import NodeRecord
from dray.names import NodeId
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.mirror import StoreCache
from dray.utils.polling import poll
from dray.utils.processes import run_and_get_error
from dray.views import EntryDecision

COMMAND_TIMEOUT_S: Final = 60.0
RETRY_INTERVAL_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.25


class HolderCommand:
    """Calls the command for each new holder until it succeeds, one call at a time.

    A new leader calls it once too, because its predecessor may have been lost during a call.

    Attributes:
        confirmed: The node of the last successful call.
        error: Why the last call failed; empty: it did not.
        possible_holders: The nodes that may have the address. A failed call may have moved it.
    """

    def __init__(self, command: str, mirror: StoreCache, clock: Clock, log: Logger) -> None:
        self._argv = shlex.split(command)
        self._mirror, self._clock, self._log = mirror, clock, log
        stored = mirror.snapshot.entry_decision or EntryDecision()
        self.confirmed, self.error = stored.commanded_node_id, stored.command_error
        self.possible_holders = {node.node_id for node in (*stored.nodes[:1], *stored.leaving)}
        if self.confirmed:
            self.possible_holders.add(self.confirmed)

    def describe_wait(self, node_id: NodeId) -> str:
        """Return why a withdrawn node may still have the address; empty: it does not."""
        if node_id not in self.possible_holders:
            return ""
        if not self.error:
            return "the command on_entry_change has not moved the address yet"
        return (
            "the command on_entry_change fails: fix the cause that `dray status` shows, or move "
            "the address yourself and restart the schedulers without that setting"
        )

    async def run(self) -> None:
        """Follow the stored decision until cancelled."""
        done: NodeId | None = None
        while True:
            holder = _find_holder(self._mirror.snapshot)
            if holder is None or holder.node_id == done:
                await self._mirror.wait_update()
                continue
            done = holder.node_id if await self._call(holder) else None
            async for _ in poll(self._clock, _POLL_INTERVAL_S, RETRY_INTERVAL_S):
                if done or _find_holder(self._mirror.snapshot) != holder:
                    break

    async def _call(self, holder: NodeRecord) -> bool:
        self.possible_holders.add(holder.node_id)
        description = json.dumps({"node": holder.name, "labels": dict(holder.labels)})
        self.error = await run_and_get_error(self._argv, COMMAND_TIMEOUT_S, description.encode())
        self._log.info("on_entry_change was called", node=holder.name, error=self.error)
        if not self.error:
            self.confirmed, self.possible_holders = holder.node_id, {holder.node_id}
        return not self.error


def _find_holder(snapshot: Snapshot) -> NodeRecord | None:
    decision = snapshot.entry_decision
    return snapshot.nodes.get(decision.nodes[0].node_id) if decision and decision.nodes else None
