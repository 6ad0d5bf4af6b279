"""Links and sessions of the shared dashboard: who gets one, and what ends it."""

from __future__ import annotations

import asyncio
import socket
from dataclasses import replace

import pytest

from dray.cli.web.cluster_login import LOGINS_PER_MINUTE_MAX, SESSION_CHECKS_PER_MINUTE_MAX
from dray.cli.web.request_guard import Refusal
from dray.cli.web.session_clients import DISCONNECTED_TIMEOUT_S
from dray.client import Write
from dray.cluster.ingress import PROXY
from dray.errors import (
    AlreadyExists,
    FailedPrecondition,
    InvalidRequest,
    PermissionDenied,
    RevisionConflict,
)
from dray.model import IngressRoute
from dray.scheduler.features.web.core.sessions import SESSIONS_PER_USER_MAX
from dray.views import Role, User
from tests.contract.client.in_process_dashboard import (
    HOST,
    Server,
    add_user,
    create_link,
    serve_dashboard,
)
from tests.contract.client.rig import DEADLINE_S, project_of, with_nodes
from tests.support.builders import a_service, node_id


def route_project(**fields):
    """Return the project shop with one route."""
    service = a_service("web")
    routes = (IngressRoute(port=80, **fields),)
    return project_of(replace(service, dray=replace(service.dray, ingress=routes)))


async def test_a_login_link_works_once_and_its_session_is_valid_on_every_node():
    """Also when two browsers open it at the same time. The store holds neither secret."""
    async with serve_dashboard(2) as (root, first, second):
        code = await create_link(first.made, root)
        replies = await asyncio.gather(first.post_login(link=code), second.post_login(link=code))
        (_, token, _), refused = sorted(replies)
        assert (refused.status, "was used" in refused.text) == (403, True)
        assert await first.is_valid(token)
        assert await second.is_valid(token)
        assert (await first.post_login(link=token)).status == 403
        assert token not in repr(first.made.first.mirror.snapshot.web_sessions)
        unused = "c" * 43
        await root.create_web_link(unused)
        assert not await first.is_valid(unused)


async def test_a_link_login_retried_with_the_same_request_id_gets_the_same_session():
    """The first attempt has used the link up."""
    async with serve_dashboard() as (root, server), server.connect() as client:
        code, write = await create_link(server.made, root), Write(client.ids.new())
        replies = [await client.create_web_session("t", write, link_code=code) for _ in range(2)]
        assert replies[0].session == replies[1].session
        with pytest.raises(RevisionConflict):
            await root.update_web(Write(if_revision=1), host="")


async def test_links_and_sessions_expire():
    """A link after 15 minutes, and a session after its TTL."""
    async with serve_dashboard() as (root, server):
        await root.update_web(session_ttl_s=3_600)
        code, token = await create_link(server.made, root), await server.log_in(root)
        server.made.first.clock.ahead_s = 901
        assert (await server.post_login(link=code)).status == 403
        assert await server.is_valid(token)
        server.made.first.clock.ahead_s = 3_601
        assert not await server.is_valid(token)
        await create_link(server.made, root)
        assert len(server.made.first.mirror.snapshot.web_sessions) == 1


async def test_removing_a_user_ends_requests_sessions_and_links_even_if_recreated():
    """On another node too; a new user of that name gets neither the session nor the link."""
    async with serve_dashboard(2) as (root, first, second):
        async with await add_user(first.made, root, "eve", Role.VIEWER) as eve:
            token, code = await first.log_in(eve), await create_link(first.made, eve)

        async def keep_request_open():
            async with asyncio.timeout(DEADLINE_S), second.gate.sessions.admit(token):
                await root.remove_user("eve")
                await asyncio.Event().wait()

        with pytest.raises(Refusal, match="has ended"):
            await keep_request_open()
        assert (await second.request("GET", "/api/panels/nodes", token)).status == 401
        await root.set_user(User("eve", Role.ADMIN))
        assert not await first.is_valid(token)
        assert (await first.post_login(link=code)).status == 403


async def test_a_node_without_schedulers_stops_serving_its_cached_state():
    """The user may have been removed meanwhile. The status is not 401, which would log out."""
    async with serve_dashboard() as (root, server):
        token, scheduler = await server.log_in(root), server.made.first

        async def keep_request_open():
            async with asyncio.timeout(DEADLINE_S), server.gate.sessions.admit(token):
                await scheduler.server.stop(0)
                scheduler.clock.ahead_s = DISCONNECTED_TIMEOUT_S
                await asyncio.Event().wait()

        with pytest.raises(Refusal, match="reaches no manager") as refused:
            await keep_request_open()
        assert refused.value.response.status_code == 503
        assert token not in server.gate.sessions


async def test_only_an_admin_manages_the_logins_of_others():
    """And a session from an admin's link lasts only while that user is an admin."""
    async with (
        serve_dashboard() as (root, server),
        await add_user(server.made, root, "eve", Role.OPERATOR) as eve,
        await add_user(server.made, root, "ann", Role.ADMIN) as ann,
    ):
        for call in (eve.create_web_link("x", "root"), eve.remove_web_sessions("root")):
            with pytest.raises(PermissionDenied, match="only an admin"):
                await call
        own, given = await server.log_in(eve), await server.log_in(ann, "eve")
        await server.log_in(root)
        assert {session.user for session in (await eve.get_web()).sessions} == {"eve"}
        await root.set_user(User("ann", Role.VIEWER))
        assert (await server.is_valid(own), await server.is_valid(given)) == (True, False)
        assert (await root.remove_web_sessions("eve")).count == 1
        assert not await server.is_valid(own)


async def test_logout_ends_one_session_and_disabling_the_dashboard_ends_all():
    """Enabling the dashboard again revives none."""
    async with serve_dashboard() as (root, server):
        one, other = await server.log_in(root), await server.log_in(root)
        assert (await server.request("POST", "/api/logout", one)).status == 204
        assert (await server.is_valid(one), await server.is_valid(other)) == (False, True)
        await root.update_web(host=HOST)
        assert await server.is_valid(other)
        await root.update_web(host="")
        with pytest.raises(FailedPrecondition, match="serves no dashboard"):
            await root.create_web_link("x")
        await root.update_web(host=HOST)
        assert not await Server(server.made, server.made.first).is_valid(other)


async def test_exceeding_the_per_user_session_limit_ends_that_users_oldest_session():
    """The oldest ends, and no other user's."""
    async with (
        serve_dashboard() as (root, server),
        await add_user(server.made, root, "eve", Role.VIEWER) as eve,
    ):
        admins, oldest = await server.log_in(root), await server.log_in(eve)
        for _ in range(SESSIONS_PER_USER_MAX):
            await create_link(server.made, eve)
        assert (await server.is_valid(admins), await server.is_valid(oldest)) == (True, False)
        assert len(server.made.first.mirror.snapshot.web_sessions) == SESSIONS_PER_USER_MAX + 1


async def test_logins_are_rate_limited_by_address():
    """The client's own header does not count, and others and open sessions are not affected."""
    async with serve_dashboard() as (root, server):
        token, code = await server.log_in(root), await create_link(server.made, root)
        assert await server.is_valid(token)
        for number in range(LOGINS_PER_MINUTE_MAX):
            address = f"192.0.2.{number}, 2001:db8::{number}"
            assert (await server.post_login(address, link="wrong")).status == 403
        assert (await server.post_login("2001:db8::ffff", link=code)).status == 429
        assert (await server.post_login("2001:db8:1::1", link="wrong")).status == 403
        for _ in range(SESSION_CHECKS_PER_MINUTE_MAX):
            server.gate._session_checks.try_acquire(
                "192.0.2.1", server.made.first.clock.monotonic_s()
            )
        assert (await server.request("GET", "/api/session", "x" * 43)).status == 429
        assert (await server.request("GET", "/api/session", token)).status == 204
        assert (await server.post_login(link="x" * 20_000)).status == 400


async def test_the_page_says_that_there_is_no_leader():
    """With the age of what it shows."""
    async with serve_dashboard() as (root, server):
        await with_nodes(server.made, 1)
        token = await server.log_in(root)
        assert "no leader" not in (await server.request("GET", "/api/panels/status", token)).text
        server.made.lead_nobody()
        async with asyncio.timeout(DEADLINE_S):
            while "s ago" not in (
                text := (await server.request("GET", "/api/panels/status", token)).text
            ):
                pass
        assert "no leader" in text
        assert "n1" in (await server.request("GET", "/api/panels/nodes", token)).text


@pytest.mark.slow
async def test_the_page_shows_the_last_state_while_the_recorded_leader_is_unreachable():
    """Without quorum, nothing removes that record."""
    async with serve_dashboard() as (root, server):
        await with_nodes(server.made, 1)
        token, scheduler = await server.log_in(root), server.made.first

        async def wait_for_status(text):
            async with asyncio.timeout(DEADLINE_S):
                while text not in (await server.request("GET", "/api/panels/status", token)).text:
                    await asyncio.sleep(0)  # a cached panel never yields

        await wait_for_status("problems</a>")
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            address = type(scheduler.address)(*closed.getsockname())
            lost = replace(scheduler.info, scheduler_id=node_id(9), address=address)
            scheduler.leadership.become(lost, None)
            await wait_for_status("s ago")
            scheduler.clock.ahead_s = 2 * DISCONNECTED_TIMEOUT_S
            await wait_for_status("no leader that responds; this is the state of")
            assert "n1" in (await server.request("GET", "/api/panels/nodes", token)).text
        server.made.lead()
        await wait_for_status("problems</a>")


async def test_a_project_route_and_the_dashboard_cannot_use_the_same_host_name():
    """Not a path of it, not a redirect, not even an admin's project, and in either order."""
    async with serve_dashboard() as (root, _):
        for fields in (
            {"host": HOST, "path": "/x"},
            {"host": "shop.example.com", "redirect_from": (HOST,)},
        ):
            with pytest.raises(AlreadyExists, match="the cluster's dashboard"):
                await root.apply_project(route_project(**fields))
        await root.apply_project(route_project(host="shop.example.com"))
        with pytest.raises(AlreadyExists, match="a host name of shop/web"):
            await root.update_web(host="shop.example.com")
        for host in ("*.example.com", "192.0.2.1", "https://x.example.com", "X.example.com"):
            with pytest.raises(InvalidRequest, match="not a host name"):
                await root.update_web(host=host)
        assert HOST in [status.host for status in (await root.get_ingress()).certificates]
        await root.remove_project(PROXY.project)
        with pytest.raises(FailedPrecondition, match="ingress"):
            await root.update_web(host=HOST)
