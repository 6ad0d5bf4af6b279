"""The server checks replication for API clients, and partial applies and reverts preserve it."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cluster.revisions import build_rollback_spec
from dray.deploy.deployment import select_services
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import ServiceKey
from dray.scheduler.commands.core.releases import revert_project
from dray.views import ChangeKind
from tests.unit.dray.compose.loading import load_project
from tests.unit.dray.compose.project.replication_files import COPIES, EVERY, LOSS, build_file
from tests.unit.scheduler.commands.backup_project import Shop
from tests.unit.scheduler.commands.cluster import call_as

WRITER = "volumes: ['data:/a']"


def build_project(*args, **keys):
    """Return the project of `build_file`."""
    return load_project(build_file(*args, **keys))


def deploy(*projects):
    """Return a cluster to which the projects were applied in order."""
    shop = Shop()
    for project in projects:
        shop.apply(project)
    return shop


def read_settings(shop):
    """Return the stored `copies`, `every` and duration."""
    volume = shop.snapshot.projects["shop"].spec.volumes[0]
    extensions = shop.snapshot.services[ServiceKey("shop", "db")].spec.dray
    return volume.copies, volume.replication_interval_s, extensions.volume_loss_max_s


def revert(shop):
    """Undo the last apply."""
    shop.snapshot = revert_project(shop.snapshot, "shop", call_as("root")).snapshot_after


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"copies": 0}, COPIES),
        ({"external": True}, COPIES),
        ({"replication_interval_s": -1.0}, EVERY),
        ({"replication_interval_s": 60.0}, LOSS),
        ({"copies": 1}, LOSS),
    ],
)
def test_a_partial_apply_validates_volumes_against_deployed_services(changes, field):
    """The request has no services."""
    project = build_project()
    request = replace(project, services=(), volumes=(replace(project.volumes[0], **changes),))
    with pytest.raises(InvalidRequest) as caught:
        deploy(project).apply(request, is_partial=True)
    assert caught.value.context["field"] == field


def test_replication_with_a_bind_mount_of_an_uncopied_local_path_is_refused():
    """The loader cannot know whether `dray up` copies it."""
    with pytest.raises(InvalidRequest, match="host path /shop/uploads"):
        deploy(build_project(mount="'./uploads:/b'"))


def test_partial_applies_keep_copies_interval_and_volume_loss():
    """`dray up SERVICE` sends the volumes; the Docker API leaves them out."""
    project = build_project("copies: 3, every: 20s")
    shop, app = deploy(project), select_services(project, ["app"])
    assert shop.apply(app) == {ChangeKind.UNCHANGED, ChangeKind.KEPT}
    shop.apply(replace(app, volumes=()), is_partial=True)
    assert read_settings(shop) == (3, 20.0, 60.0)


@pytest.mark.parametrize(
    ("older", "newer", "expected"),
    [
        (("", "wait"), ("copies: 2, every: 20s", "1m"), (2, 20.0, 0.0)),
        (("copies: 2, every: 20s", "1m"), ("", "wait"), (1, 15.0, 0.0)),
        (("copies: 2", "1h"), ("copies: 3", "1m"), (3, 15.0, 60.0)),
        (("copies: 2", "30s"), ("copies: 2, every: 1m", "5m"), (2, 60.0, 30.0)),
    ],
)
def test_a_revert_keeps_replication_and_never_raises_volume_loss(older, newer, expected):
    """It is not refused, even if the duration is then too short."""
    old, new = build_project(*older), build_project(*newer, db="user: a")
    shop = deploy(old, new)
    revert(shop)
    assert read_settings(shop) == expected
    restored = build_rollback_spec(old.services[1], new.services[1])
    assert restored.dray.volume_loss_max_s == expected[2]


def test_a_conflict_left_by_a_revert_blocks_only_its_own_service():
    """Deploying the whole file resolves it."""
    old = build_project(app=f"{WRITER}, x-dray: {{volume_loss: 1m}}")
    shop = deploy(old, build_project())
    revert(shop)  # app writes again, without a duration
    shop.apply(replace(old, services=()), is_partial=True)
    with pytest.raises(InvalidRequest, match="needs a duration on app"):
        shop.apply(select_services(old, ["db"]))
    shop.apply(old)


def test_a_tenant_cannot_deploy_a_replicated_volume():
    """Replicas take disk space on other nodes."""
    shop = Shop()
    with pytest.raises(PermissionDenied) as caught:
        shop.apply(build_project(), "tenant")
    assert caught.value.context["field"] == COPIES
