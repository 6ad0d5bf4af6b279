"""`dray node taint` says what happens to running tasks, and evicts none without consent."""

from __future__ import annotations

import io
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from dray.cli.base.exit_status import ExitCode
from dray.cli.views.taints import format_taint
from dray.model import ServiceExtensions, ServiceMode, ServiceModeKind, TaintEffect, Toleration
from tests.contract.client.commands import run_command
from tests.contract.client.rig import Cluster, cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_slot, a_task

TAINT = ("node", "taint", "n1")


@asynccontextmanager
async def busy_cluster(nodes: int = 2) -> AsyncIterator[Cluster]:
    """Run three services on n1; only `miner` tolerates gpu:NoExecute."""
    tolerant = ServiceExtensions(tolerations=(Toleration("gpu", effect=TaintEffect.NO_EXECUTE),))
    project = project_of(
        a_service("agent", mode=ServiceMode(ServiceModeKind.GLOBAL, 0)),
        a_service("miner", dray=tolerant),
        a_service("web", dray=ServiceExtensions(tolerations=(Toleration("gpu"),))),
    )
    async with cluster() as made:
        await with_nodes(made, nodes)
        async with made.client() as client:
            await client.apply_project(project)
        slots = (a_slot(2, "agent"), a_slot(1, "miner"), a_slot(1, "web"))
        tasks = [a_task(number, slot) for number, slot in enumerate(slots, 1)]
        await made.assign({1: tasks})
        made.report(*map(running, tasks))
        made.lead()
        yield made


async def stored_taints(made: Cluster) -> list[str]:
    """Return the taints of n1."""
    async with made.client() as client:
        return list(map(format_taint, (await client.get_node("n1")).node.record.taints))


async def test_taints_are_set_listed_and_removed() -> None:
    """NoSchedule needs no confirmation, and removing one effect of a key keeps the other."""
    async with busy_cluster() as made:
        status, out, err = await run_command(made, *TAINT, "gpu=a100:NoSchedule")
        assert status == 0
        assert out.startswith("node n1: taint gpu=a100:NoSchedule set\nrunning tasks stay")
        assert "x-dray.tolerations, shop/agent cannot start on n1 again" in err
        assert (await run_command(made, *TAINT, "gpu=a100:NoSchedule"))[1] == "node n1: no change\n"
        _, out, _ = await run_command(made, *TAINT)
        assert out.split() == ["KEY", "VALUE", "EFFECT", "gpu", "a100", "NoSchedule"]
        await run_command(made, *TAINT, "gpu:NoExecute", "--yes")
        assert await stored_taints(made) == ["gpu=a100:NoSchedule", "gpu:NoExecute"]
        assert (await run_command(made, *TAINT, "gpu:NoSchedule-"))[0] == 0
        assert await stored_taints(made) == ["gpu:NoExecute"]
        assert (await run_command(made, *TAINT, "gpu-", "bad key:NoSchedule"))[
            0
        ] == ExitCode.REFUSED
        assert await stored_taints(made) == ["gpu:NoExecute"]


@pytest.mark.parametrize(
    ("nodes", "has_leader", "agent", "web"),
    [
        (2, True, "stops", "moves to n2"),
        (1, True, "stops", "keeps running here until another node can take it"),
        (2, False, *["moves or stops once there is a leader"] * 2),
    ],
)
async def test_no_execute_without_yes_lists_evictions_and_changes_nothing(
    nodes: int, has_leader: bool, agent: str, web: str
) -> None:
    """Neither a dry run nor a script without --yes changes anything."""
    async with busy_cluster(nodes) as made:
        if not has_leader:
            made.lead_nobody()
        for flags, expected in (((), ExitCode.USAGE), (("--dry-run",), 0)):
            status, out, _ = await run_command(made, *TAINT, "gpu:NoExecute", *flags)
            assert status == expected
            assert out.splitlines()[:3] == [
                "node n1 has 2 tasks without a toleration:",
                f"  shop/agent.2 {agent}",
                f"  shop/web.1 {web}",
            ]
            assert await stored_taints(made) == []


@pytest.mark.parametrize(("answer", "expected"), [("\n", []), ("y\n", ["gpu:NoExecute"])])
async def test_evictions_need_confirmation_on_a_terminal(
    monkeypatch: pytest.MonkeyPatch, answer: str, expected: list[str]
) -> None:
    """The default is no."""
    terminal = io.StringIO(answer)
    monkeypatch.setattr(terminal, "isatty", lambda: True)
    monkeypatch.setattr(sys, "stdin", terminal)
    async with busy_cluster() as made:
        status, _, err = await run_command(made, *TAINT, "gpu:NoExecute")
        assert "Evict 2 tasks from n1? [y/N]" in err
        assert (status == 0, await stored_taints(made)) == (bool(expected), expected)
