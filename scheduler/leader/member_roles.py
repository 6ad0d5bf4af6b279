"""Runs `x-dray.set.primary` in a member's container."""

from __future__ import annotations

import asyncio
from typing import Final

from dray.cluster.relay_messages import OpenRelay
from dray.errors import DrayError
from dray.model import ServiceRecord
from dray.scheduler.planning.reconcile.node_checks import RoleCheck, RoleNeed
from dray.scheduler.state.core.interfaces import RelayBroker
from dray.views import ExecOutput, ExecStart, TaskTarget

COMMAND_TIMEOUT_S: Final = 10.0
_OUTPUT_CHUNKS_MAX: Final = 1_000
_NOT_EXECUTED_CODES: Final = (126, 127)


async def query_role(relays: RelayBroker, record: ServiceRecord, need: RoleNeed) -> RoleCheck:
    """Return whether a task is the primary; if that cannot be found out, it counts as not."""
    options = record.spec.dray.member_set
    assert options is not None, need
    start = ExecStart(TaskTarget(need.task_id), command=options.primary_command)
    cause, chunk_count = "it printed too much, or sent no exit code", 0
    try:
        async with (
            asyncio.timeout(COMMAND_TIMEOUT_S),
            relays.open(need.node_id, OpenRelay(exec=start)) as relay,
        ):
            async for chunk in relay.output():
                exit_code = chunk.exit_code if isinstance(chunk, ExecOutput) else None
                if exit_code in _NOT_EXECUTED_CODES:
                    cause = "its program was not found, or is not executable"
                elif exit_code is not None:
                    return RoleCheck(is_primary=exit_code == 0)
                if (chunk_count := chunk_count + 1) > _OUTPUT_CHUNKS_MAX:
                    break
    except TimeoutError:
        cause = f"it timed out after {COMMAND_TIMEOUT_S:g} s"
    except DrayError as error:
        cause = error.message
    return RoleCheck(failure=f"x-dray.set.primary has failed: {cause}")
