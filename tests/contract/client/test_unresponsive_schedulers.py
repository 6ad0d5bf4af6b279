"""A client finds a scheduler that answers, and waits for one that is only slow."""

from __future__ import annotations

import contextlib
import socket
from dataclasses import replace

import pytest

from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.errors import Unavailable
from dray.names import SchedulerId
from dray.scheduler.state.peers import FORWARD_TIMEOUT_S
from dray.views import DnsQuery, SlotState
from tests.contract.client.rig import PATIENT, cluster, project_of, running, with_nodes
from tests.support.builders import a_service, a_slot, a_task, an_id


async def test_a_client_skips_a_hanging_scheduler() -> None:
    """The first one in the list accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        address = HostPort("127.0.0.1", hanging.getsockname()[1])
        async with (
            cluster() as made,
            Client([address, made.first.address], limits=PATIENT) as client,
        ):
            assert (await client.list_projects()).projects == ()


async def test_eight_hanging_addresses_do_not_make_a_call_time_out() -> None:
    """Their connect timeouts together would outlast the call."""
    with contextlib.ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(8)]
        silent = [HostPort(*server.getsockname()) for server in servers]
        limits = ClientLimits(call_s=20.0, attempt_s=10.0, unreachable_s=10.0)
        async with (
            cluster() as made,
            Client([*silent, made.first.address], limits=limits) as client,
        ):
            assert (await client.list_projects()).projects == ()


async def test_tasks_are_listed_as_unknown_when_the_leader_is_gone() -> None:
    """When the leader is gone the reply comes from the store, unobserved, in bounded time."""
    async with cluster(1) as made, made.client() as client:
        await with_nodes(made, 1)
        await client.apply_project(project_of(a_service("web")))
        await made.assign({1: [a_task(1, a_slot(1))]})
        made.report(running(a_task(1)))
        gone = replace(
            made.first.info, scheduler_id=SchedulerId(an_id(999)), epoch=made.first.info.epoch
        )
        made.first.leadership.become(replace(gone, address=made.first.address), None)
        reply = await client.list_tasks("shop")
        assert not reply.header.is_observed
        assert [task.state for task in reply.tasks] == [SlotState.UNKNOWN]


async def test_a_hanging_leader_does_not_fail_a_new_clients_call(monkeypatch) -> None:
    """The scheduler that is asked waits for the leader: longer than an address may be silent."""
    monkeypatch.undo()  # of `long_timeouts`
    with socket.create_server(("127.0.0.1", 0)) as hanging:
        address = HostPort("127.0.0.1", hanging.getsockname()[1])
        async with cluster(1) as made:
            gone = replace(made.first.info, scheduler_id=SchedulerId(an_id(999)), address=address)
            made.first.leadership.become(gone, None)
            limits = replace(PATIENT, unreachable_s=FORWARD_TIMEOUT_S - 0.5)
            async with Client([made.first.address], limits=limits) as client:
                assert not (await client.list_projects()).header.is_observed


async def test_the_only_schedulers_unavailable_error_reaches_the_caller_with_its_message() -> None:
    """It is there, and has a reason."""
    async with cluster(1) as made, made.client_without_backoff() as client:
        with pytest.raises(Unavailable, match="no node is ready"):
            await client.explain_dns(DnsQuery("web"))


async def test_a_client_fails_over_to_the_next_scheduler_and_fails_if_none_responds() -> None:
    """One that is gone is left for the next; with none the address is named."""
    async with cluster(2) as made:
        one, two = made.schedulers
        async with made.client(one, two) as client:
            await client.get_cluster_info()
            async with cluster(1, leads=False) as other:
                gone = other.first.address
            hosts = [gone, two.address]
            async with Client(hosts, limits=PATIENT) as failing_over:
                info = await failing_over.get_cluster_info()
                assert info.header.scheduler_id == two.scheduler_id
            async with Client([gone], limits=ClientLimits(2.0, 1.0, 0.5)) as lost:
                with pytest.raises(Unavailable, match=f"no scheduler responds at {gone}"):
                    await lost.get_cluster_info()
