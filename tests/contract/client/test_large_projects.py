"""Projects of any size are applied, changed and removed whole. Through a real channel."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.client import Client, Write
from dray.errors import InvalidRequest
from dray.model import (
    EnvVar,
    ProjectSpec,
    PublishMode,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
)
from dray.names import RequestId
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.records import ProjectRecord, RevisionCounter
from dray.scheduler.store.interface import Put, Store
from dray.views import ChangeKind, WatchKind
from tests.contract.client.rig import cluster, project_of, with_nodes
from tests.support.builders import a_port, a_service, an_id

NewStore = Callable[[], Store]
ENVIRONMENT_BYTES = 100_000


def _service(number: int, *, image: str = "web:1", size_bytes: int = 0) -> ServiceSpec:
    """Return a service whose environment has so many bytes, and is like no other's."""
    made = a_service(f"s{number:04}", image=image)
    if not size_bytes:
        return made
    environment = (EnvVar("DATA", f"{number:08}".ljust(size_bytes, "x")),)
    container = replace(made.task.container, environment=environment)
    return replace(made, task=replace(made.task, container=container))


def _project(count: int, *, image: str = "web:1", size_bytes: int = 0) -> ProjectSpec:
    return project_of(
        *(_service(number, image=image, size_bytes=size_bytes) for number in range(count))
    )


async def _lives(new_store: NewStore, count: int, size_bytes: int) -> None:
    """Apply, read, change, scale and remove a project."""
    async with cluster(new_store=new_store) as made, made.client() as client:
        client.with_values = True
        spec = _project(count, size_bytes=size_bytes)
        reply = await client.apply_project(spec)
        assert [each.kind for each in reply.services] == [ChangeKind.CREATED] * count
        listed = await client.list_services("shop")
        assert [each.record.spec for each in listed.services] == list(spec.services)
        kept = (await client.get_project("shop")).spec
        assert kept is not None
        assert kept.services == spec.services

        again = await client.apply_project(spec)
        assert {each.kind for each in again.services} == {ChangeKind.UNCHANGED}
        changed = _project(count, image="web:2", size_bytes=size_bytes)
        reply = await client.apply_project(changed)
        assert {each.kind for each in reply.services} == {ChangeKind.REPLACED}
        scaled = await client.scale_services("shop", {"s0001": 3})
        assert scaled.services[0].kind is ChangeKind.UPDATED
        restarted = await client.restart_services("shop")
        assert len(restarted.services) == count

        await client.remove_project("shop")
        assert (await client.list_services("shop")).services == ()


async def test_many_tasks_with_many_ports_can_be_listed() -> None:
    """Each task says its service's ports: one such service keeps nobody from listing tasks."""
    ports = tuple(
        replace(a_port(number), mode=PublishMode.HOST, app_protocol="x" * 200)
        for number in range(1, 1_001)
    )
    services = (a_service("web", replicas=25, ports=ports), a_service("zoo"))
    async with cluster() as made, made.client() as client:
        await client.apply_project(project_of(*services))
        tasks = (await client.list_tasks("shop")).tasks
        assert [len(each.ports) for each in tasks] == [1_000] * 25 + [0]
        watched = []
        async with aclosing(client.watch([WatchKind.TASK], "shop")) as replies:
            async for reply in replies:
                watched += [each.task for each in reply.changes]
                if reply.is_complete:
                    break
        assert watched == list(tasks)


async def test_a_project_larger_than_an_etcd_write_is_applied(new_store: NewStore) -> None:
    """Twelve services of 100 KB are more than one write of etcd takes."""
    await _lives(new_store, 12, ENVIRONMENT_BYTES)


@pytest.mark.slow
async def test_a_project_larger_than_a_grpc_message_is_applied(new_store: NewStore) -> None:
    """Forty-eight services of 100 KB are more than one message of gRPC takes."""
    await _lives(new_store, 48, ENVIRONMENT_BYTES)


async def test_a_large_project_stored_in_format_1_can_be_updated_and_removed(
    new_store: NewStore,
) -> None:
    """Put together from small writes, in the form of format 1: every service whole, in its key."""
    spec = _project(48, size_bytes=ENVIRONMENT_BYTES)
    async with cluster(new_store=new_store) as made, made.client() as client:
        for service in spec.services:
            record = ServiceRecord(
                "shop", service, ServiceRevision(1), 5.0, RequestId(an_id(1)), ""
            )
            key = ServiceKey("shop", service.name)
            await made.write(Put(keys.service_key(key), encode(record)))
        counters = tuple(RevisionCounter(each.name, ServiceRevision(1)) for each in spec.services)
        project = ProjectRecord(replace(spec, services=()), counters=counters)
        await made.write(Put(keys.project_key("shop"), encode(project)))

        scaled = await client.scale_services("shop", {"s0001": 2})
        assert scaled.services[0].revision == 2
        reply = await client.apply_project(
            _project(48, image="web:2", size_bytes=ENVIRONMENT_BYTES)
        )
        assert {each.kind for each in reply.services} == {ChangeKind.REPLACED}
        client.with_values = True
        kept = (await client.get_service("shop", "s0005", 1)).service
        assert kept is not None
        assert kept.record.spec == spec.services[5]
        await client.remove_project("shop")
        assert not made.first.mirror.snapshot.services


@pytest.mark.slow
async def test_a_project_with_a_hundred_services_is_applied(new_store: NewStore) -> None:
    """A hundred services are more keys than one write of etcd takes."""
    await _lives(new_store, 100, 0)


async def test_a_large_apply_retried_at_another_scheduler_is_applied_once() -> None:
    """Repeated with its id, at another scheduler, it is answered and not carried out again."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as other:
        write = Write(RequestId(an_id(5)))
        spec = _project(48, size_bytes=ENVIRONMENT_BYTES)
        async with made.client(made.first) as client:
            first = await client.apply_project(spec, write)
        again = await other.apply_project(spec, write)
        assert again.is_repeated
        assert (again.revision, len(again.services)) == (first.revision, 48)
        with pytest.raises(InvalidRequest, match="was used for another"):
            await other.apply_project(_project(49, size_bytes=ENVIRONMENT_BYTES), write)


async def test_a_large_dry_run_through_a_follower_returns_a_plan_and_stores_nothing() -> None:
    """Whichever scheduler is asked; nothing is written."""
    async with cluster(2) as made, made.client(made.schedulers[1]) as other:
        await with_nodes(made, 2)
        spec = _project(48, size_bytes=ENVIRONMENT_BYTES)
        planned = await other.apply_project(spec, Write(dry_run=True))
        assert len(planned.actions) == 48
        assert not planned.header.warnings
        assert (await other.list_projects()).projects == ()


async def test_watch_updates_of_a_large_project_fit_into_messages() -> None:
    """With all environments for who wants them, and without them for who does not."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(_project(48, size_bytes=ENVIRONMENT_BYTES))
        for with_environment in (True, False):
            found: dict[str, ServiceSpec] = {}
            news = client.watch([WatchKind.SERVICE], "shop", with_environment=with_environment)
            async with aclosing(news) as replies:
                async for reply in replies:
                    found |= {
                        each.service.record.spec.name: each.service.record.spec
                        for each in reply.changes
                        if each.service is not None
                    }
                    if reply.is_complete:
                        break
            assert len(found) == 48
            environments = [each.task.container.environment for each in found.values()]
            assert all(map(bool, environments)) is with_environment


async def test_a_service_that_is_too_large_is_named_before_anything_is_sent() -> None:
    """With its size, the most, and what to do about it."""
    async with Client([HostPort("127.0.0.1", 1)]) as client:
        spec = project_of(_service(1), _service(2, size_bytes=300_000))
        with pytest.raises(InvalidRequest, match=r"services\.s0002 has 300\d\d\d bytes") as caught:
            await client.apply_project(spec)
        assert "`configs`" in caught.value.hint
