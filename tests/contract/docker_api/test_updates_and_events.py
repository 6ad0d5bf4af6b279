"""`docker service update` applies every flag, and `docker events` needs no local engine."""

from __future__ import annotations

import asyncio
import json
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from dray.client import Client
from dray.docker_api.reads import ReadHandlers
from dray.model import (
    Event,
    EventKind,
    EventLevel,
    Overlap,
    RestartCondition,
    RestartPolicy,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    UpdatePolicy,
)
from dray.templates.swarm import PlaceholderValues, expand_placeholders, swarm_service_id
from dray.views import Service
from tests.contract.client.rig import cluster, events, project_of
from tests.contract.docker_api.docker_cli import docker, run_docker
from tests.contract.docker_api.http_calls import reply
from tests.contract.docker_api.in_process_server import serving
from tests.support.builders import a_service
from tests.support.fakes.recording_engine import EngineDouble


async def test_one_update_applies_both_replicas_and_force(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """Scaling alone replaces nothing."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            await client.apply_project(project_of(a_service("web")))
            words = ("service", "update", "--detach", "--force", "--replicas", "2", "shop_web")
            code, _, err = await run_docker(path, tmp_path, *words)
            assert (code, err) == (0, "")
            (service,) = (await client.list_services()).services
        spec = service.record.spec
        assert (spec.mode.replicas, spec.task.force) == (2, 1)


async def test_update_delay_leaves_the_other_update_settings_at_their_defaults(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """They are not told, so `docker` fills them in. A zero would update all replicas at once."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        constraint = ("--constraint", "node.role == manager")
        for words in (
            ("create", "--detach", "--no-resolve-image", "--name", "api", *constraint, "api:1"),
            ("update", "--detach", "--update-delay", "7s", "api"),
            ("scale", "--detach", "api=3"),
        ):
            code, _, err = await run_docker(path, tmp_path, "service", *words)
            assert (code, err) == (0, "")
        async with made.client() as client:
            (service,) = (await client.list_services()).services
        spec = service.record.spec
        assert (spec.update, spec.rollback) == (UpdatePolicy(delay_s=7), UpdatePolicy())
        (shown,) = json.loads((await run_docker(path, tmp_path, "service", "inspect", "api"))[1])
        assert shown["Spec"]["TaskTemplate"]["Placement"]["Constraints"] == [constraint[1]]
        assert (shown["Spec"]["RollbackConfig"]["Parallelism"], shown["Spec"]["Labels"]) == (1, {})


async def test_a_run_inherits_its_jobs_labels_except_those_of_swarm_cronjob(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """It would give each run a schedule of its own. Other labels are the job's."""
    labels = (("swarm.cronjob.enable", "true"), ("team", "data"))
    job = a_service("dump", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1))
    task = replace(job.task, restart=RestartPolicy(RestartCondition.NONE))
    job = replace(job, task=task, labels=labels, dray=ServiceExtensions(schedule="0 3 * * *"))
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            await client.apply_project(project_of(job))
            await client.run_service("shop", "dump")
        for label, names in (
            ("swarm.cronjob.enable", ["shop_dump"]),
            ("team", ["shop_dump", "shop_dump-run-1"]),
        ):
            words = ("service", "ls", "--format", "{{.Name}}", "--filter", f"label={label}")
            assert (await run_docker(path, tmp_path, *words))[1].split() == names


async def test_updating_a_job_keeps_its_schedule_and_removing_its_run_stops_it(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """An update runs nothing by itself; without its run's service the run is ended."""
    clock = ServiceExtensions(schedule="0 3 * * *", overlap=Overlap.WAIT)
    job = a_service("dump", mode=ServiceMode(ServiceModeKind.REPLICATED_JOB, 1), dray=clock)
    job = replace(job, task=replace(job.task, restart=RestartPolicy(RestartCondition.NONE)))
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        async with made.client() as client:
            await client.apply_project(project_of(job))
            await client.run_service("shop", "dump")
            words = ("service", "update", "--detach", "--env-add", "A=1", "shop_dump")
            assert await run_docker(path, tmp_path, *words) == (0, "shop_dump\n", "")
            assert (await run_docker(path, tmp_path, "service", "rm", "shop_dump-run-1"))[0] == 0
            found = (await client.list_services()).services
        kept, run = (each.record.spec for each in found)
        assert (kept.dray, len(kept.task.container.environment)) == (clock, 1)
        assert run.dray.run is not None
        assert run.dray.run.stopped


async def test_an_update_after_a_concurrent_scale_fails_as_out_of_sequence(
    listener: socket.socket, engine: EngineDouble, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Somebody else scales the service after an update has read it."""
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        find = ReadHandlers.find_service

        async def found(reads: ReadHandlers, client: Client, term: str) -> Service:
            service = await find(reads, client, term)
            monkeypatch.undo()
            await client.scale_services("shop", {"web": 3})
            return service

        async with made.client() as client:
            await client.apply_project(project_of(a_service("web")))
            reader, writer = await asyncio.open_unix_connection(path)
            writer.write(b"GET /services/shop_web HTTP/1.1\r\nHost: x\r\n\r\n")
            _, body = await reply(reader)
            service = json.loads(body)
            service["Spec"]["TaskTemplate"]["ContainerSpec"]["Env"] = ["A=1"]
            asked = json.dumps(service["Spec"]).encode()
            uri = f"/services/shop_web/update?version={service['Version']['Index']}"
            monkeypatch.setattr(ReadHandlers, "find_service", found)
            head = f"POST {uri} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(asked)}\r\n\r\n"
            writer.write(head.encode() + asked)
            status, body = await reply(reader)
            writer.close()
            (stored,) = (await client.list_services()).services
        assert stored.record.spec.mode.replicas == 3
        assert status >= 400
        assert b"out of sequence" in body


async def test_cluster_events_stream_without_an_engine(
    listener: socket.socket, engine: EngineDouble, tmp_path: Path
) -> None:
    """The stream goes on until its reader ends it."""
    happened = Event(1, 60.0, EventKind.SERVICE, EventLevel.INFO, "shop/web", "", "service created")
    async with cluster() as made, serving(listener, engine, [made.first.address]) as path:
        await asyncio.to_thread(engine.path.rename, tmp_path / "elsewhere")
        await made.write(events(happened))
        words = ("events", "--since", "1", "--format", "{{json .}}")
        async with docker(path, tmp_path, *words) as process:
            assert process.stdout is not None
            assert json.loads(await process.stdout.readline())["scope"] == "swarm"
            await made.write(events(happened, Event(2, 61.0, *_OF_ANOTHER)))
            assert json.loads(await process.stdout.readline())["scope"] == "swarm"
            process.terminate()
            await process.wait()


_OF_ANOTHER = (EventKind.SERVICE, EventLevel.INFO, "shop/api", "", "service created")


def test_the_service_id_placeholder_equals_the_api_id() -> None:
    """What a container finds in `{{.Service.ID}}` is what the API calls its service."""
    text = expand_placeholders(
        "{{.Service.ID}}", PlaceholderValues("shop", "web", slot=1).root_value
    )
    assert text == swarm_service_id("shop", "web")
