"""A deployment is tied to the release that it has read, and its call survives interruptions."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace

import pytest

from dray.api.v1 import cluster_pb2
from dray.client import Write
from dray.client.channels import Channels
from dray.client.deploy import Written, submit
from dray.errors import InvalidRequest, Unavailable, Unimplemented
from dray.model import GitCommit, ProjectSource
from dray.scheduler.features.projects.pipeline import handlers
from dray.scheduler.features.projects.pipeline.advice import Advisor
from dray.scheduler.features.projects.writes import ProjectWriteHandlers
from dray.scheduler.nodes.relays import RELAY_TENANT
from dray.scheduler.store.core.keys import project_key
from dray.scheduler.store.interface import Delete
from dray.views import ChangeKind, ClientStep, DeployNeed, EarlierFiles, FileFacts, Submission
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.contract.client.tenants import two_tenants
from tests.lab.wait import until
from tests.support.builders import a_service

PROJECT = project_of(a_service("web"))


@pytest.fixture(autouse=True)
def _empty_host(tmp_path, monkeypatch):
    """Work in a new directory, without a Docker Engine."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DOCKER_HOST", f"unix://{tmp_path}/docker.sock")


def interrupt_next(monkeypatch, owner, name, other_work):
    """Run something else before the next call of a method."""
    original = getattr(owner, name)

    async def delayed(*arguments, **options):
        monkeypatch.setattr(owner, name, original)
        await other_work()
        return await original(*arguments, **options)

    monkeypatch.setattr(owner, name, delayed)


async def deploy(client, project=PROJECT, on_event=lambda _: None, **fields):
    """Submit a project."""
    return await submit(
        client, project, Submission(**fields), Write(), credentials={}, on_event=on_event
    )


async def write_file(directory, **services):
    """Write the Compose file."""
    text = json.dumps({"name": "shop", "services": services})
    await asyncio.to_thread((directory / "compose.yaml").write_text, text)


async def test_a_deployment_names_the_change_that_it_overwrites(tmp_path, monkeypatch):
    """Only one that was made after its files were read; otherwise files are changed every day."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        for version in (1, 2):
            await write_file(tmp_path, db={"image": "db"}, web={"image": f"web:{version}"})
            assert "somebody else" not in (await run_command(made, "up", "-d"))[2]

        async def deploy_other():
            files = {"compose.yaml": "name: shop\nservices: {web: {image: 'web:3'}}"}
            await client.apply_compose(files)

        interrupt_next(monkeypatch, Advisor, "check_nodes", deploy_other)
        status, _, messages = await run_command(made, "up", "-d")
        assert "shop/web had been changed by somebody else since this file was read" in messages
        assert (status, "image: web:2 → web:3" in messages) == (0, True)
        assert "shop/db had" not in messages


async def test_local_paths_are_read_again_after_another_release(tmp_path, monkeypatch):
    """The other release has mounted a node's file, which a copy from before it would hide."""
    path = tmp_path / "app.conf"
    await asyncio.to_thread(path.write_text, "x")
    await write_file(tmp_path, web={"image": "web", "volumes": ["./app.conf:/app.conf:ro"]})
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 2)

        async def deploy_other():
            text = (
                f"name: shop\nservices: {{web: {{image: web, volumes: ['{path}:/app.conf:ro']}}}}"
            )
            await client.apply_compose({"compose.yaml": text})

        interrupt_next(monkeypatch, Advisor, "check_nodes", deploy_other)
        status, _, messages = await run_command(made, "up", "-d")
        container = (await client.get_project("shop")).spec.services[0].task.container
    assert (status, [mount.source for mount in container.mounts]) == (0, [str(path)]), messages


async def test_an_answer_holds_only_for_the_source_that_the_user_was_asked_about():
    """A third checkout has deployed during the question."""
    first, second, own = (ProjectSource((f"{name}.yaml",)) for name in ("a", "b", "c"))
    steps = (ClientStep.READ_EARLIER_FILES, ClientStep.CONFIRM)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(PROJECT, source=first)
        asked = await deploy(client, source=own, steps=steps, earlier=EarlierFiles(first))
        assert asked == DeployNeed(ClientStep.CONFIRM)
        await client.apply_project(PROJECT, source=second)
        answer = EarlierFiles(first, is_confirmed=True)
        again = await deploy(client, source=own, steps=steps, earlier=answer)
        assert again == DeployNeed(ClientStep.READ_EARLIER_FILES, second)
        await deploy(client, source=own, steps=steps, earlier=replace(answer, source=second))
        assert (await client.get_project("shop")).project.source == own


async def test_a_retry_on_another_scheduler_gets_the_first_result(monkeypatch):
    """`--force-recreate` would otherwise replace the tasks twice."""
    apply = ProjectWriteHandlers.apply_spec

    async def lose_response(*arguments, **options):
        monkeypatch.setattr(ProjectWriteHandlers, "apply_spec", apply)
        await apply(*arguments, **options)
        raise Unavailable("the connection has broken")

    async with cluster(2) as made, made.client() as client:
        await with_nodes(made, 1)
        await deploy(client)
        monkeypatch.setattr(ProjectWriteHandlers, "apply_spec", lose_response)
        response = (await deploy(client, force_recreate=True)).response
        assert (response.is_repeated, response.services[0].revision) == (True, 2)
        assert (await client.get_service("shop", "web")).service.record.revision == 2


async def test_a_deployment_waits_for_a_removal_and_keeps_its_call_alive(monkeypatch):
    """`dray down -d`, then `dray up`."""
    monkeypatch.setattr(handlers, "HEARTBEAT_INTERVAL_S", 0.01)
    events, replies, exchange = [], [], Channels.exchange

    def count_replies(channels, method, requests, reply_type, on_reply):
        return exchange(
            channels, method, requests, reply_type, lambda r: (replies.append(r), on_reply(r))
        )

    monkeypatch.setattr(Channels, "exchange", count_replies)
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(PROJECT)
        await client.remove_project("shop")
        waiting = asyncio.create_task(deploy(client, on_event=events.append, wait_s=600))
        await until(lambda: len(replies) > 3)
        assert (events, waiting.done()) == (
            ["project shop is being removed: waiting for that"],
            False,
        )
        await made.write(Delete(project_key("shop")))  # as the leader does at the end
        assert (await waiting).result.is_first


async def test_only_orphans_are_reported_of_the_services_that_are_left_alone():
    """`db` is in the files, but not selected."""
    events, files = [], FileFacts(declared_services=("db", "web"))
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("db"), a_service("old")))
        written = await deploy(client, on_event=events.append, files=files)
    changes = [(change.service, change.kind) for change in written.response.services]
    assert changes == [("old", ChangeKind.KEPT), ("web", ChangeKind.CREATED)]
    assert sum("does not have: old; they keep running" in str(event) for event in events) == 1


async def test_a_project_is_submitted_in_parts(monkeypatch):
    """The second scheduler forwards the dry run."""
    monkeypatch.setattr("dray.client.large.MESSAGE_BYTES_MAX", 0)
    monkeypatch.setattr("dray.client.large.PROJECT_CHUNK_BYTES", 1)
    project = project_of(*(a_service(f"s{number}") for number in range(3)))
    async with cluster(2) as made, made.client(made.schedulers[1]) as client:
        await with_nodes(made, 1)
        for write in (Write(dry_run=True), Write()):
            written = await submit(
                client, project, Submission(), write, credentials={}, on_event=lambda _: None
            )
            assert (len(written.response.services), written.result.is_first) == (3, True)


async def test_a_part_that_was_not_announced_is_refused_at_once():
    """Without `more_count`, a project is not received in turn with the other large ones."""
    async with cluster() as made, made.client() as client:
        opened = cluster_pb2.DeployOpen(header=client.header(), project={"name": "shop"})
        requests = [cluster_pb2.DeployRequest(open=opened), cluster_pb2.DeployRequest(more={})]
        with pytest.raises(InvalidRequest, match="too many parts"):
            await client.channels.exchange("Deploy", requests, cluster_pb2.DeployResponse)


async def test_a_large_project_that_waits_does_not_hold_up_that_of_another_user(monkeypatch):
    """Its pulls could take half an hour."""
    monkeypatch.setattr("dray.client.large.MESSAGE_BYTES_MAX", 0)
    monkeypatch.setattr("dray.client.large.PROJECT_CHUNK_BYTES", 1)
    project, outcomes = project_of(a_service("one"), a_service("two")), []
    async with two_tenants() as (made, log_in), made.client(tls=log_in("shop-team")) as client:

        async def deploy_other():
            async with made.client(tls=log_in("root")) as other:
                outcomes.append(await deploy(other, replace(project, name="other")))

        interrupt_next(monkeypatch, Advisor, "check_nodes", deploy_other)
        await deploy(client, project, steps=(ClientStep.UPLOAD,))
    assert [type(outcome) for outcome in outcomes] == [Written]


async def test_a_tenants_lookups_count_against_its_share_of_the_relays(monkeypatch):
    """Also in a call without a stream."""
    async with two_tenants() as (made, log_in), made.client(tls=log_in("shop-team")) as client:
        open_relay, owners = made.first.relays.open, set()

        def record_owner(node_id, request):
            owners.update([RELAY_TENANT.get()] if request.project_images else ())
            return open_relay(node_id, request)

        monkeypatch.setattr(made.first.relays, "open", record_owner)
        await client.apply_project(project_of(a_service("new", image="new:1")), is_partial=True)
    assert owners == {"shop-team"}


@pytest.mark.parametrize("old_count", [1, 2])
async def test_schedulers_of_an_earlier_release_are_skipped(old_count, monkeypatch):
    """The upgraded one is still starting. If there is none, the error says how to go on."""
    open_call, calls, deploy_now = Channels.open, [], handlers.pipeline.deploy

    async def deploy_later(*arguments):
        calls.append(arguments)
        if len(calls) < 3:
            raise Unavailable("this scheduler has not read the store yet")
        return await deploy_now(*arguments)

    monkeypatch.setattr(handlers.pipeline, "deploy", deploy_later)
    async with cluster(2) as made, made.client() as client:
        await with_nodes(made, 1)
        old = [scheduler.address for scheduler in made.schedulers[:old_count]]

        def open_unknown(channels, method, *arguments, **options):
            method = "Unknown" if channels.host in old else method
            return open_call(channels, method, *arguments, **options)

        monkeypatch.setattr(Channels, "open", open_unknown)
        if old_count == 1:
            assert isinstance(await deploy(client), Written)
        else:
            with pytest.raises(Unimplemented, match="dray cluster upgrade"):
                await deploy(client)


@pytest.mark.parametrize(
    "fields",
    [
        {"wait_s": -1.0},
        {"wait_s": 1e9},
        {"run": "absent"},
        {"files": FileFacts(declared_secrets=("key",) * 20_001)},
        # Neither reaches the write, since the client is to upload first.
        {"source": ProjectSource(("compose.yaml",) * 1_000), "steps": (ClientStep.UPLOAD,)},
        {"source": ProjectSource(commit=GitCommit("no id", "")), "steps": (ClientStep.UPLOAD,)},
    ],
)
async def test_an_invalid_submission_is_refused(fields):
    """Nothing is stored."""
    async with cluster() as made, made.client() as client:
        with pytest.raises(InvalidRequest):
            await deploy(client, **fields)
        assert not (await client.list_projects()).projects


async def test_a_deployment_skips_a_scheduler_that_has_stopped():
    """It is the command's first call."""
    async with cluster(2) as made, made.client(*reversed(made.schedulers)) as client:
        await with_nodes(made, 1)
        await made.schedulers[1].server.stop(0)
        assert isinstance(await deploy(client), Written)
