"""The queries behind the dashboard's buttons and its overview of data, for each kind of user."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.access.identity import IdentityKind
from dray.errors import InvalidRequest
from dray.model import BackupPolicy, Mount, MountKind, VolumeSpec
from dray.views import Role
from tests.contract.client.deploy_keys import CA
from tests.contract.client.in_process_dashboard import add_user, serve_dashboard
from tests.contract.client.rig import cluster, project_of
from tests.contract.client.task_callers import shown_by
from tests.support.builders import a_service

METHODS = ("RevertService", "UpdateNode", "NoSuchRpc")
PROJECTS = ("", "shop", "bank")
REVERT, DRAIN = METHODS[:1], METHODS[1:2]


@pytest.mark.parametrize(
    ("role", "expected"),
    [
        (Role.ADMIN, [REVERT + DRAIN] * 3),
        (Role.OPERATOR, [DRAIN] * 3),
        (Role.DEPLOYER, [(), REVERT, ()]),
        (Role.TENANT, [(), REVERT, ()]),
        (Role.VIEWER, [()] * 3),
    ],
)
async def test_a_follower_reports_the_callers_own_permissions_by_project(role, expected):
    """Forwarded to the leader, the call would have a scheduler's rights."""
    async with (
        serve_dashboard(2) as (root, server, _),
        await add_user(server.made, root, "eve", role) as eve,
    ):
        async with server.made.client(
            server.made.schedulers[1], tls=shown_by(CA, IdentityKind.USER, "eve")
        ) as client:
            reply = await client.check_permissions(METHODS, PROJECTS)
        assert [item.methods for item in reply.permissions] == expected
        assert reply.permissions == (await eve.check_permissions(METHODS, PROJECTS)).permissions


async def test_without_a_ca_everything_is_allowed_and_requests_have_limits():
    """An unknown RPC is never allowed."""
    async with cluster() as made, made.client() as client:
        [permissions] = (await client.check_permissions(METHODS)).permissions
        assert permissions.methods == REVERT + DRAIN
        for methods, projects in ((METHODS * 11, [""]), ([], ["a"] * 257), ([], ["a" * 2_000])):
            with pytest.raises(InvalidRequest):
                await client.check_permissions(methods, projects)


def build_project(name):
    """Return a project with two volumes, of which one has a backup policy."""
    service, keys = a_service("db"), ("data", "uploads")
    mounts = tuple(Mount(MountKind.VOLUME, source=key, target=f"/{key}") for key in keys)
    task = replace(service.task, container=replace(service.task.container, mounts=mounts))
    return replace(
        project_of(replace(service, task=task), name=name),
        volumes=tuple(VolumeSpec(key, f"{name}_{key}") for key in keys),
        backups=(BackupPolicy("data", "nas"),),
    )


async def test_data_without_a_backup_policy_is_listed_on_request_and_a_tenant_sees_only_her_own():
    """The overview counts it as unprotected."""
    async with serve_dashboard() as (root, server):
        for name in ("shop", "bank"):
            await root.apply_project(build_project(name))
        assert not (await root.list_protected_volumes()).lists_unprotected
        async with await add_user(server.made, root, "eve", Role.TENANT) as eve:
            for client, projects in ((root, ["bank", "shop"]), (eve, ["shop"])):
                reply = await client.list_protected_volumes(with_unprotected=True)
                assert reply.lists_unprotected
                listed = [(item.project, item.volume) for item in reply.unprotected]
                assert listed == [(project, "uploads") for project in projects]
