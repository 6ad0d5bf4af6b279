"""`dray up --dry-run` and `dray explain` describe their own project, in accurate words."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

from dray.model import ServiceExtensions, ServiceMode, ServiceModeKind
from dray.model.service import Dependency
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_task


async def test_a_dry_run_omits_other_projects_and_shows_an_update_as_replace(
    tmp_path: Path,
) -> None:
    """Another project's warnings are left out, and an update in place is not a move."""
    file = tmp_path / "compose.yaml"
    await asyncio.to_thread(
        file.write_text,
        "services: {web: {image: 'web:2'}, api: {image: api, depends_on: [web]}}\nname: shop",
    )
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        waiting = replace(a_service("front"), depends_on=(Dependency("db"),))
        await client.apply_project(project_of(a_service("db"), waiting, name="blog"))
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1)]})
        made.report(running(a_task(1)))
        made.lead()
        status, out, err = await run_command(made, "up", "-f", str(file), "--dry-run")
        assert status == 0, err
        assert "waits for" not in err  # it would restate `depends_on`
        assert "blog" not in out + err
        assert out.splitlines()[-1].split()[:2] == ["shop/web.1", "replace"]


async def test_explain_tells_scheduled_suspended_and_scaled_to_zero_apart() -> None:
    """Only its runs have tasks, so it has no slots to count."""
    job = a_service(
        "backup",
        mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1),
        dray=ServiceExtensions(schedule="0 3 * * *"),
    )
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(job, a_service("spare", replicas=0)))

        async def explain(name: str) -> str:
            return (await run_command(made, "explain", name))[1].splitlines()[0]

        assert await explain("shop/backup") == "shop/backup: scheduled job"
        assert await explain("shop/spare") == "shop/spare: scaled to zero"
        await client.scale_services("shop", {"backup": 0})
        assert await explain("shop/backup") == "shop/backup: suspended job (scaled to zero)"
