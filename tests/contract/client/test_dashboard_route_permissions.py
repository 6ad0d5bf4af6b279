"""Every route of the shared dashboard, for every role. The routes come from the application."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from dray.cli.web.permissions import RPC_BY_ACTION
from dray.model import VolumeSpec
from dray.scheduler.application.rpc import Rpc
from dray.scheduler.store.core import keys
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.volume_records import BackupTargetRecord
from dray.scheduler.store.interface import Put
from dray.views import BackupTargetSpec, Role
from tests.contract.client.in_process_dashboard import (
    ACTIONS,
    HOST,
    add_user,
    list_requests,
    serve_dashboard,
)
from tests.contract.client.raw_calls import RPCS
from tests.contract.client.rig import project_of, with_nodes
from tests.support.builders import a_service

QUERY = "project=shop&service=web&revision=1&replicas=2&node=n1&volume=data&backup=1&seconds=60"
OPERATOR_ACTIONS = ("drain", "activate", "silence", "unsilence")


@pytest.fixture
def calls(monkeypatch):
    """The RPCs that schedulers have checked against the permission table, with their users."""
    seen, authorize = [], Rpc.authorize

    def record(rpc, caller, *arguments):
        seen.append((rpc.method, caller.user and caller.user.name))
        authorize(rpc, caller, *arguments)

    monkeypatch.setattr(Rpc, "authorize", record)
    return seen


async def deploy(root, made):
    """Add a node, and the projects of two teams."""
    await with_nodes(made, 1)
    await root.apply_project(
        replace(project_of(a_service("web")), volumes=(VolumeSpec("data", "shop_data"),))
    )
    await root.apply_project(project_of(a_service("vault"), name="bank"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("role", "project"),
    [*((role, "shop") for role in Role), (Role.TENANT, "bank"), (Role.DEPLOYER, "bank")],
)
async def test_a_session_has_exactly_its_users_rights(role, project, calls):
    """An admin's session is open on the same server, and lends it nothing."""
    may_operate = role in (Role.ADMIN, Role.OPERATOR)
    may_deploy = role is Role.ADMIN or (role.is_project_scoped and project == "shop")
    async with serve_dashboard() as (root, server):
        await deploy(root, server.made)
        admins = await server.log_in(root)
        assert "bank" in (await server.request("GET", "/api/panels/projects", admins)).text
        async with await add_user(server.made, root, "eve", role, project) as eve:
            token = await server.log_in(eve)
        calls.clear()
        for method, path in list_requests(server):
            revision = server.made.first.mirror.revision
            reply = await server.request(method, f"{path}?{QUERY}", token)
            assert reply.status != 401, path
            name = path.rpartition("/")[2]
            if method == "WS":
                assert reply.text.startswith("Refused") is not may_deploy, reply.text
            elif path.startswith("/api/apply/"):
                is_allowed = may_operate if name in OPERATOR_ACTIONS else may_deploy
                assert not (is_allowed and reply.status == 403), (path, reply.text)
                assert is_allowed or reply.status >= 400, path
                assert is_allowed or server.made.first.mirror.revision == revision, path
            elif name != "logout":
                assert server.made.first.mirror.revision == revision, path
            if (role, project) == (Role.TENANT, "shop"):
                assert not re.search("bank|vault", reply.text), path
        # The others: the recheck of the admin's watch, and the login that had no form.
        others = {("Watch", "root"), ("CreateWebSession", None)}
        assert {user for _, user in set(calls) - others} == {"eve"}
        assert not await server.is_valid(token)


@pytest.mark.parametrize(
    ("role", "project", "expected"),
    [
        (Role.ADMIN, "", {"restart", "stop", "scale", "backup", "drain"}),
        (Role.OPERATOR, "", {"drain"}),
        (Role.TENANT, "shop", {"restart", "stop", "scale", "backup"}),
        (Role.DEPLOYER, "bank", set()),
        (Role.VIEWER, "", set()),
    ],
)
async def test_a_user_gets_the_overview_and_only_buttons_that_are_allowed(role, project, expected):
    """The scheduler decides, for the project of each button."""
    async with serve_dashboard() as (root, server):
        await deploy(root, server.made)
        target = BackupTargetRecord("s3", BackupTargetSpec("s3://bucket"), b"")
        await server.made.write(Put(keys.backup_target_key("s3"), encode(target)))
        async with await add_user(server.made, root, "eve", role, project) as eve:
            token = await server.log_in(eve)
        overview = re.findall(
            r'id="([\w-]+)" class="panel"', (await server.request("GET", "/")).text
        )
        html = ""
        for name in (*overview, "diagnosis", "summary", "nodes", "backup-now"):
            reply = await server.request("GET", f"/api/panels/{name}?{QUERY}", token)
            assert reply.status == 200, (name, reply.text)
            html += reply.text
        assert set(re.findall(r'data-action="(\w+)"', html)) - {"silence"} == expected
        assert ("/shell" in html) is ("restart" in expected)


def test_every_action_names_the_rpc_whose_permission_it_needs():
    """A misspelt RPC would hide its button from everybody."""
    assert RPC_BY_ACTION.keys() == {*ACTIONS, "shell"}
    assert set(RPC_BY_ACTION.values()) <= RPCS.keys()


async def test_no_route_reaches_the_cluster_without_a_session(calls):
    """Nor from another origin or under another host name, even with a valid token."""
    async with serve_dashboard() as (root, server):
        await deploy(root, server.made)
        token = await server.log_in(root)
        calls.clear()
        for method, path in list_requests(server):
            url = f"{path}?{QUERY.replace('shop', 'x')}"
            for origin in (
                "https://shop.example.com",
                f"http://{HOST}",
                f"https://{HOST}:1",
                "null",
            ):
                assert (await server.request(method, url, token, origin=origin)).status == 403
            reply = await server.request(method, url, token, host=f"{HOST}.example.org")
            assert reply.status == (403 if method == "WS" else 421)
            if (method, path) == ("POST", "/login"):
                continue
            reply = await server.request(method, url)
            if method == "WS":
                assert reply.status == 403
                continue
            assert reply.status == (401 if path.startswith("/api/") else 200), path
            assert b"default-src 'none'" in reply.headers[b"content-security-policy"]
            assert b"unsafe" not in reply.headers[b"content-security-policy"]
            assert b"set-cookie" not in reply.headers
        assert not calls
