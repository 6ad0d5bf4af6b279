"""The manager selects the services of a start, stop, restart or removal, for every caller."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.client import Client, Write
from dray.errors import FailedPrecondition, NotFound
from dray.model import AttemptState, RestartAction, ServiceExtensions
from dray.names import RequestId
from dray.tls import server
from dray.views import ServiceAction, ServiceSelection
from tests.contract.client.rig import cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_task, an_id

TRIO = project_of(a_service("debug"), a_service("orphan"), a_service("web"))
FILE = ServiceSelection(("new", "web"), inactive_services=("debug",))


@pytest.mark.parametrize(
    ("action", "names", "includes_orphans", "changed"),
    [
        (ServiceAction.STOP, (), False, ["web"]),
        (ServiceAction.STOP, (), True, ["debug", "orphan", "web"]),
        (ServiceAction.STOP, ("new", "orphan"), False, ["orphan"]),
        (ServiceAction.RESTART, (), False, ["web"]),
        (ServiceAction.RESTART, ("new",), False, []),
        (ServiceAction.REMOVE, (), False, ["web"]),
        (ServiceAction.REMOVE, (), True, ["orphan", "web"]),
    ],
)
async def test_the_callers_file_limits_the_services(action, names, includes_orphans, changed):
    """A name that only the file has is skipped, and one that nobody has is refused."""
    async with cluster() as made, made.client() as client:
        await client.apply_project(TRIO)
        with pytest.raises(NotFound):
            await client.control_services("shop", action, ["typo"], selection=FILE)
        reply = await client.control_services(
            "shop", action, names, selection=FILE, includes_orphans=includes_orphans
        )
    assert [change.service for change in reply.services] == changed


async def test_only_a_start_fails_for_a_file_that_is_not_deployed():
    """Its success would say that the services run."""
    async with cluster() as made, made.client() as client:
        reply = await client.control_services("shop", ServiceAction.STOP, selection=FILE)
        assert reply.notes == ("nothing to stop",)
        with pytest.raises(NotFound, match="no project shop"):
            await client.control_services("shop", ServiceAction.START, selection=FILE)


async def test_a_start_of_stopped_and_exited_services_is_one_write_that_may_be_repeated():
    """So a killed client leaves nothing half done."""
    async with cluster() as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("db", replicas=2), a_service("web")))
        await client.control_services("shop", ServiceAction.STOP, ["db"])
        await made.assign({1: [a_task(1)]})
        made.report(replace(running(a_task(1)), state=AttemptState.FAILED))
        made.lead()
        write = Write(request_id=RequestId(an_id(77)))
        first = await client.control_services("shop", ServiceAction.START, write=write)
        again = await client.control_services("shop", ServiceAction.START, write=write)
        records = [service.record for service in (await client.list_services("shop")).services]
    assert (again.is_repeated, again.services) == (True, first.services)
    assert [(r.spec.scale, r.request_id) for r in records] == [(2, an_id(77)), (1, an_id(77))]


@pytest.mark.parametrize("action", [ServiceAction.STOP, ServiceAction.RESTART])
async def test_a_program_must_accept_that_a_database_may_be_deleted(action):
    """Without a leader nobody knows what the containers hold."""
    web = a_service("web", dray=ServiceExtensions(on_restart=RestartAction.REPLACE))
    async with cluster(leads=False) as made, made.client() as client:
        await client.apply_project(project_of(web))
        with pytest.raises(FailedPrecondition) as refused:
            await client.control_services("shop", action)
        reply = await client.control_services("shop", action, accepts_data_loss=True)
    assert refused.value.context["data_loss"] == "unknown"
    assert reply.services[0].revision == 2


async def test_a_scheduler_that_lacks_the_call_is_passed_over():
    """During an upgrade, the context's first manager may be of the previous release."""
    old = server(HostPort("127.0.0.1", 0), None)
    await old.server.start()
    try:
        async with cluster() as made, made.client() as client:
            await client.apply_project(TRIO)
            async with Client([old.address, made.first.address], limits=made.limits) as mixed:
                reply = await mixed.control_services("shop", ServiceAction.STOP, ["web"])
    finally:
        await old.server.stop(None)
    assert [change.service for change in reply.services] == ["web"]
