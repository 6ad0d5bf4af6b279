"""Gives containers their lasting OOM score once they are no longer new.

Docker cannot change the score of a running container, so it is written to each process. That also
covers containers that an older release has started without one.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Container
from functools import partial
from pathlib import Path
from typing import Final

from dray.clock import sleep_in_step
from dray.node.agent.core.oom_scores import NEW_FOR_S, choose_oom_score
from dray.node.daemon.node import Feature, Node

POLL_INTERVAL_S: Final = 10.0


def declare_memory(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    return Feature(loops={"oom scores": partial(_settle_scores, node)})


async def _settle_scores(node: Node) -> None:
    settled: set[tuple[str, float]] = set()  # runs of containers
    while True:
        await sleep_in_step(node.clock, POLL_INTERVAL_S)
        assigned, states = node.agent.assigned, tuple(node.agent.tasks.states.values())
        settled &= {(state.container_id, state.started_unix_s) for state in states}
        if assigned is None:
            continue
        for state in states:
            task = assigned.tasks.get(state.task_id)
            cgroup = node.host_monitor.get_cgroup(state.container_id)
            is_new = abs(node.clock.unix_s() - state.started_unix_s) < NEW_FOR_S
            run = (state.container_id, state.started_unix_s)
            if task is None or cgroup is None or is_new or run in settled:
                continue
            settled.add(run)
            entry = assigned.get_spec_entry(task)
            first, lasting = (choose_oom_score(entry, is_new=new) for new in (True, False))
            if lasting:
                await asyncio.to_thread(replace_scores, cgroup.memory.parent, {0, first}, lasting)


def replace_scores(cgroup: Path, old: Container[int], new: int) -> None:
    """Set the score of a cgroup's processes, unless they have chosen their own. Blocks."""
    with contextlib.suppress(OSError):  # the container has ended
        for pid in (cgroup / "cgroup.procs").read_text("ascii").split():
            path = Path("/proc", pid, "oom_score_adj")
            with contextlib.suppress(OSError):  # the process has ended
                if int(path.read_text("ascii")) in old:
                    path.write_text(str(new), "ascii")
