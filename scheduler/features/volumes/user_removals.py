"""Forgets the volumes that users have removed with Docker, as their nodes report them."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import islice
from typing import Final

from dray.clock import sleep_in_step
from dray.daemon.failures import log_failure
from dray.errors import DrayError
from dray.names import NodeId
from dray.scheduler.features.volumes.core.user_removals import forget_volumes, list_outdated_pins
from dray.scheduler.features.volumes.handlers.inventory import InventoryHandlers
from dray.scheduler.features.volumes.term import Term
from dray.scheduler.store.core.records import VolumePin
from dray.views import DataQuery

POLL_INTERVAL_S: Final = 2.0
_PINS_PER_QUERY_MAX: Final = 25  # they fit into one transaction, with their events


async def follow_user_removals(term: Term, inventory: InventoryHandlers) -> None:
    """Poll the leader's view of the nodes, until cancelled."""

    async def forget(node_id: NodeId, pins: list[VolumePin]) -> None:
        with log_failure(term.environment.log, "removed volumes not forgotten", DrayError):
            query = DataQuery(tuple(pin.volume for pin in pins))
            [found] = await inventory.ask_nodes([term.view().name_of(node_id)], query)
            await term.commit_pins(partial(forget_volumes, pins, found))

    while True:
        await sleep_in_step(term.clock, POLL_INTERVAL_S)
        with log_failure(term.environment.log, "removed volumes not checked", DrayError):
            view = term.view()
            due = [
                forget(node_id, pins)
                for node_id in view.observed.nodes
                if (pins := list(islice(list_outdated_pins(view, node_id), _PINS_PER_QUERY_MAX)))
                and view.is_connected(node_id)
            ]
            await asyncio.gather(*due)
