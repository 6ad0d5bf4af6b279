"""No call gives a tenant a host's directory that an admin has deployed in the tenant's project."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.mirrors import mount_server_directory
from dray.errors import PermissionDenied
from dray.model import LocalDirectory, Mount, MountKind, ServerDirectory, VolumeSpec
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.interface import Put
from dray.views import BackupSelection, CopyOptions, TaskTarget, VolumeTarget
from tests.contract.client.directory_nodes import NAME
from tests.contract.client.rig import project_of
from tests.contract.client.tenants import two_tenants
from tests.support.builders import a_container, a_service, node_id

VOLUME = VolumeSpec("./conf", NAME, local=LocalDirectory())
MOUNT = Mount(MountKind.VOLUME, VOLUME.key, "/conf")
DIRECTORY = ServerDirectory("n1", "/srv/conf")


def build_project(service, mount):
    """Return a project with one mount."""
    spec = a_service(service, container=replace(a_container(), mounts=(mount,)))
    return replace(project_of(spec), volumes=(VOLUME,))


async def test_every_call_needs_the_allowance_for_the_host_path():
    """A move would otherwise turn the directory into a volume like any other."""
    pin = VolumePin("shop", NAME, node_id(1), is_made=True, host_path=DIRECTORY.path)
    live = mount_server_directory(DIRECTORY, MOUNT)
    copy = CopyOptions(TaskTarget(), path="/", volume=VolumeTarget("n1", NAME, "shop"))
    async with two_tenants() as (made, log_in):
        await made.write(Put(volume_key("shop", NAME), encode(pin)))
        async with made.client(made.first, tls=log_in("root")) as admin:
            await admin.apply_project(build_project("admins", MOUNT))
        async with made.client(made.first, tls=log_in("shop-team")) as tenant:
            for call in (
                lambda: tenant.apply_project(build_project("own", MOUNT)),
                lambda: tenant.apply_project(build_project("own", live)),
                lambda: tenant.run_service("shop", "admins"),
                lambda: anext(tenant.copy_from_task(copy)),
                lambda: tenant.update_directory("shop", VOLUME),
                lambda: tenant.move_volume("shop", NAME, "n1"),
                lambda: tenant.recover_volume("shop", NAME),
                lambda: anext(tenant.copy_volume("shop", NAME, "n1", "n2")),
                lambda: anext(tenant.back_up_volume("shop", NAME)),
                lambda: anext(tenant.restore_volume("shop", NAME, BackupSelection())),
            ):
                with pytest.raises(PermissionDenied, match="host_path=/srv/conf"):
                    await call()
            response = await tenant.locate_directories("shop", server_directories=[DIRECTORY])
            assert "tenant" in response.server_directories[0].problem


async def test_an_admin_is_told_once_that_tenants_need_an_allowance():
    """They lose `exec` and their edits otherwise."""
    project = build_project("web", mount_server_directory(DIRECTORY, MOUNT))
    async with (
        two_tenants() as (made, log_in),
        made.client(made.first, tls=log_in("root")) as admin,
    ):
        for is_new in (True, False):
            warnings = (await admin.apply_project(project)).header.warnings
            assert any("host_path=/srv/conf" in text for text in warnings) == is_new
