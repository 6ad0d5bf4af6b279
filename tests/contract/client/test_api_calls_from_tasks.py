"""A task with Docker's socket calls through its node, as the user who deployed it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.authority import (
    create_csr,
    generate_private_key,
)
from dray.errors import PermissionDenied
from dray.model import ServiceKey
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.interface import Put
from dray.views import Role, TokenKind, User
from tests.contract.client.rig import project_of
from tests.contract.client.task_callers import MOUNTS, TASKS, applied, service
from tests.support.builders import a_service, a_slot, a_task, task_id


async def test_a_task_has_the_rights_of_its_deploying_user() -> None:
    """In the projects of theirs, until they are removed; also through another scheduler."""
    async with (
        applied() as (made, root, node),
        made.client(made.schedulers[1], tls=node, for_task=TASKS["all"]) as client,
    ):
        assert len((await client.list_nodes()).nodes) == 2
        await client.scale_services("shop", {"none": 2})
        newest = (await client.get_service("shop", "none")).service
        assert newest is not None
        assert newest.record.by == "dan"
        with pytest.raises(PermissionDenied, match="may not change the project bank"):
            await client.scale_services("bank", {"web": 2})
        async with made.client(tls=root) as admin:
            await admin.remove_user("dan")
        with pytest.raises(PermissionDenied, match="dan was removed"):
            await client.list_nodes()


async def test_a_read_only_socket_allows_only_reads() -> None:
    """The scheduler holds the machine to what the file says."""
    async with (
        applied() as (made, _, node),
        made.client(tls=node, for_task=TASKS["ask"]) as client,
    ):
        assert (await client.list_services()).services
        with pytest.raises(PermissionDenied, match=":ro"):
            await client.scale_services("shop", {"none": 2})


async def test_a_task_without_a_known_user_may_only_read() -> None:
    """Who applied their service was not kept, or the cluster had no users then."""
    async with applied() as (made, _, node), made.client(tls=node, for_task=TASKS["all"]) as client:
        key = ServiceKey("shop", "all")
        record = made.first.mirror.snapshot.services[key]
        await made.write(
            Put(keys.service_key(key), encode(replace(record, by="", socket_users=())))
        )
        assert (await client.list_services()).services
        with pytest.raises(PermissionDenied, match="service is unknown, so it has read-only"):
            await client.scale_services("shop", {"none": 2})


async def test_even_an_admins_task_cannot_create_certificates_tokens_or_users() -> None:
    """No certificate, no login and no token, even for the task of an admin."""
    async with applied() as (made, root, node):
        async with made.client(tls=root) as client:
            await client.apply_project(project_of(*map(service, MOUNTS), a_service("more")))
            await client.restart_services("shop")
        await made.assign({1: [a_task(1, a_slot(1, "all"), revision=2)]})
        async with made.client(tls=node, for_task=TASKS["all"]) as client:
            await client.list_nodes()
            for call in (
                client.renew_certificate(create_csr(generate_private_key())),
                client.create_token(b"", TokenKind.USER, user="root"),
                client.set_user(User("eve", Role.ADMIN)),
            ):
                with pytest.raises(PermissionDenied, match="a task may not"):
                    await call


async def test_api_calls_for_a_task_without_the_socket_or_not_on_this_node_are_denied() -> None:
    """One without the socket, one of another machine, or none at all."""
    async with applied() as (made, _, node):
        for task in (TASKS["none"], task_id(9)):
            async with made.client(tls=node, for_task=task) as client:
                with pytest.raises(PermissionDenied, match="not come from a task of this node"):
                    await client.list_nodes()
        await made.assign({1: [], 2: [a_task(1, a_slot(1, "all"))]})
        async with made.client(tls=node, for_task=TASKS["all"]) as client:
            with pytest.raises(PermissionDenied, match="not come from a task of this node"):
                await client.list_nodes()
