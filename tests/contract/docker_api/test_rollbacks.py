"""After a rollback, the docker CLI sees and changes the spec that runs."""

from __future__ import annotations

import json
import socket
from dataclasses import replace
from pathlib import Path
from urllib.parse import quote

from dray.model import ImagePin
from dray.scheduler.state import environment
from dray.views import RolloutState
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.contract.docker_api.docker_cli import run_docker
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.contract.docker_api.rollout_state import write_rollout
from tests.support.builders import a_service, a_slot, a_task
from tests.support.fakes.recording_engine import EngineDouble


async def inspect(path: str) -> tuple[str, str | None]:
    """Return the image and the update state of shop_web, on which list and inspect agree."""
    service = (await call_api(path, "GET", "/services/shop_web"))[1]
    (listed,) = (await call_api(path, "GET", "/services"))[1]
    assert listed["Spec"] == service["Spec"]
    image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    return image, service.get("UpdateStatus", {}).get("State")


async def test_an_automatic_rollback_restores_the_spec(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The restored tasks are up to date, and the next update starts from their spec."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await with_nodes(made, 1)
        async with made.client() as client:
            for image in ("web:1", "web:bad"):
                await client.apply_project(project_of(a_service("web", image=image, replicas=1)))
            await made.assign({1: [a_task(1, a_slot(1))]})
            made.report(running(a_task(1)))
            made.lead()
            await write_rollout(made, RolloutState.ROLLED_BACK, 1, 2)
            assert await inspect(path) == ("web:1", "rollback_completed")
            filters = quote(json.dumps({"_up-to-date": ["true"]}))
            assert len((await call_api(path, "GET", f"/tasks?filters={filters}"))[1]) == 1
            status, _ = await call_api(
                path, "POST", "/services/shop_web/update?version=2&rollback=previous", {}
            )
            assert status == 409

            await client.scale_services("shop", {"web": 2})  # the verdict follows a moment later
            assert await inspect(path) == ("web:1", "rollback_completed")

            words = ("service", "update", "--detach", "--label-add", "a=b", "shop_web")
            assert await run_docker(path, tmp_path, *words) == (0, "shop_web\n", "")
            assert await inspect(path) == ("web:1", None)
            client.with_values = True
            (service,) = (await client.list_services()).services
    expected = a_service("web", image="web:1", replicas=2)
    assert service.record.spec == replace(expected, labels=(("a", "b"),))


async def test_a_new_image_after_a_rollback_drops_the_old_digest_pin(
    listener: socket.socket, engine: EngineDouble
) -> None:
    """Otherwise the old image would run under the new name."""
    pinned = replace(a_service("web", image="web:1"), image_pin=ImagePin(f"sha256:{'a' * 64}"))
    async with (
        cluster() as made,
        serving(listener, engine, [made.first.address]) as path,
        made.client() as client,
    ):
        for service in (pinned, a_service("web", image="web:bad")):
            await client.apply_project(project_of(service))
        await write_rollout(made, RolloutState.ROLLED_BACK, 1, 2)
        spec = (await call_api(path, "GET", "/services/shop_web"))[1]["Spec"]
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = "web:3"
        await call_api(path, "POST", "/services/shop_web/update?version=2", spec)
        (stored,) = (await client.list_services()).services
    assert stored.record.spec.pinned_image.reference == "web:3"


async def test_a_manual_rollback_reports_rollback_started_paused_and_completed(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The verdict on the update before it is not reported as its own."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            for image in ("web:1", "web:2"):
                await client.apply_project(project_of(a_service("web", image=image)))
        await write_rollout(made, RolloutState.PAUSED, 1, 2)
        assert await inspect(path) == ("web:2", "paused")
        assert (await run_docker(path, tmp_path, "service", "rollback", "--detach", "shop_web"))[
            0
        ] == 0
        assert await inspect(path) == ("web:1", "rollback_started")
        for state, expected in (
            (RolloutState.RUNNING, "rollback_started"),
            (RolloutState.PAUSED, "rollback_paused"),
            (RolloutState.COMPLETED, "rollback_completed"),
        ):
            await write_rollout(made, state, 2, 3)
            assert await inspect(path) == ("web:1", expected)
        for state in (RolloutState.ROLLING_BACK, RolloutState.ROLLED_BACK):
            await write_rollout(made, state, 2, 3)
            assert await inspect(path) == ("web:2", "rollback_paused")


async def test_a_scaling_has_the_schedulers_warnings(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path, monkeypatch
) -> None:
    """The docker CLI prints those of an update, whichever call the update becomes."""
    build = environment.response_header
    monkeypatch.setattr(
        environment, "response_header", lambda *a, **k: build(*a, **{**k, "warnings": ("mind",)})
    )
    async with (
        cluster() as made,
        serving(listener, engine, [made.first.address]) as path,
        made.client() as client,
    ):
        await client.apply_project(project_of(a_service("web", replicas=1)))
        words = ("service", "scale", "--detach", "shop_web=2")
        assert (await run_docker(path, tmp_path, *words))[2] == "mind\n"
