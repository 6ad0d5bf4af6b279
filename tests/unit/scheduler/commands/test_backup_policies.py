"""Backup policies are checked for API clients, and survive writes to part of a project."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.deploy.deployment import select_services
from dray.errors import InvalidRequest, PermissionDenied
from dray.model import BackupPolicy, Hook, ProjectSpec, Retention, ServiceKey
from dray.scheduler.commands.core import projects
from dray.scheduler.commands.core.releases import revert_project
from dray.scheduler.features.sync.core.drift import find_drift, record_service
from dray.views import ChangeKind
from tests.unit.dray.compose.loading import load_project
from tests.unit.scheduler.commands.backup_project import Shop
from tests.unit.scheduler.commands.cluster import call_as

FILE = """
services:
  db: {image: "db:1", volumes: ["data:/data"]}
  app:
    image: app:1
    volumes: [{type: bind, source: /srv/app, target: /data, x-dray: {backup: {to: near}}}]
  web: {image: "web:1"}
volumes:
  data: {x-dray: {backup: {to: offsite, keep: 7, service: db, before: sync}}}
"""
SHOP = load_project(FILE)
BIND, DATA = SHOP.backups
DB = replace(select_services(SHOP, ["db"]), backups=())


@pytest.fixture
def shop():
    """The deployed file."""
    cluster = Shop()
    cluster.apply(SHOP)
    return cluster


def test_a_changed_policy_is_stored_in_normal_form_and_replaces_no_task(shop):
    """An API client may send the model's default schedule."""
    policy = BackupPolicy("data", "far", verify="@weekly")
    assert shop.apply(replace(SHOP, backups=(policy,))) == {ChangeKind.UNCHANGED}
    assert shop.backups == (replace(policy, schedule="0 0 * * *", verify="0 0 * * 0"),)


@pytest.mark.parametrize(
    ("policy", "field"),
    [
        (replace(DATA, keep=0), "volumes.data.x-dray.backup.keep"),
        (replace(DATA, schedule=""), "volumes.data.x-dray.backup.schedule"),
        (replace(DATA, timezone="Mars/Base"), "volumes.data.x-dray.backup.schedule"),
        (replace(DATA, verify="sometimes"), "volumes.data.x-dray.backup.verify"),
        (replace(DATA, service="web"), "volumes.data.x-dray.backup.service"),
        (replace(DATA, volume="other"), "volumes.other.x-dray.backup"),
        (replace(BIND, volume="/srv/other"), "x-dray.backup[/srv/other]"),
        (replace(BIND, volume="/srv/../etc/passwd"), "x-dray.backup[/srv/../etc/passwd]"),
    ],
)
def test_an_invalid_policy_from_the_api_is_refused_with_its_field(shop, policy, field):
    """The error names the field."""
    with pytest.raises(InvalidRequest) as caught:
        shop.apply(replace(SHOP, backups=(policy,)))
    assert caught.value.context["field"] == field


def test_up_of_one_service_keeps_the_other_policies(shop):
    """It also works as the first deployment, before the hooks' service exists."""
    web = select_services(SHOP, ["web"])
    shop.apply(web)
    shop.apply(replace(web, volumes=(), backups=()))
    assert shop.backups == (BIND, DATA)
    fresh = Shop()
    fresh.apply(web)
    assert fresh.backups == (DATA,)


def test_a_partial_apply_drops_a_policy_only_when_its_service_or_volume_is_removed(shop):
    """The Docker API and `dray down SERVICE` send no policies."""

    def remove(path):
        shop.apply(ProjectSpec("shop"), is_partial=True, removed_paths=frozenset({path}))
        return shop.backups

    shop.apply(replace(SHOP, backups=()), is_partial=True)
    assert remove("services.db") == (BIND, DATA)
    assert remove("services.app") == (DATA,)
    assert remove("volumes.data") == ()


def test_a_partial_apply_adding_a_global_writer_to_a_backed_up_volume_is_refused(shop):
    """Here a global service would write to the volume."""
    agent = load_project(FILE.replace("db: {", "agent: {deploy: {mode: global}, ").replace(
        "x-dray: {backup: {to: offsite, keep: 7, service: db, before: sync}}", ""
    ))  # fmt: skip
    with pytest.raises(InvalidRequest, match="global service agent"):
        shop.apply(select_services(agent, ["agent"]), is_partial=True)


def test_a_revert_restores_policies_but_keeps_the_higher_retention(shop):
    """The reverted apply has removed one policy and changed the other."""
    newer = load_project(FILE.replace("db:1", "db:2"))
    shop.apply(replace(newer, backups=(replace(DATA, keep=30, before=None),)))
    shop.snapshot = revert_project(shop.snapshot, "shop", call_as("root")).snapshot_after
    assert shop.backups == (BIND, replace(DATA, keep=30))


def test_a_revert_keeps_the_tiers_of_both_releases(shop):
    """A return to `keep: 7` would delete the months."""
    newer = load_project(FILE.replace("db:1", "db:2").replace("keep: 7", "keep: {monthly: 12}"))
    shop.apply(newer)
    shop.snapshot = revert_project(shop.snapshot, "shop", call_as("root")).snapshot_after
    assert shop.backups[1].retention == Retention(7, monthly=12)


def test_a_changed_policy_is_a_release_of_its_own(shop):
    """A revert undoes it, and leaves the services of the release before."""
    newer = load_project(FILE.replace("db:1", "db:2"))
    for target in ("second", "third"):
        shop.apply(replace(newer, backups=(BIND, replace(DATA, target=target))))
    shop.snapshot = revert_project(shop.snapshot, "shop", call_as("root")).snapshot_after
    assert shop.backups[1].target == "second"
    assert shop.snapshot.services[ServiceKey("shop", "db")].revision == 2


def test_a_service_revert_drops_the_policy_of_a_bind_path_no_longer_mounted(shop):
    """Other policies stay."""
    shop.apply(load_project(FILE.replace("/srv/app", "/srv/new")))
    draft = projects.revert_service(shop.snapshot, "shop", "app", 1, call_as("root"))
    assert draft.snapshot_after.projects["shop"].spec.backups == (DATA,)


def test_removing_a_backup_policy_is_reported_as_git_sync_drift(shop):
    """Although the service has no new revision. Other services keep their fingerprint."""
    names = ("app", "db", "web")
    synced = [record_service(shop.snapshot, ServiceKey("shop", name)) for name in names]
    sync = SimpleNamespace(project="shop", deployment=SimpleNamespace(services=synced))
    assert [len(service.fingerprint) for service in synced] == [64, 64, 32]
    assert find_drift(shop.snapshot, sync) == []
    shop.apply(replace(SHOP, backups=(BIND,)))
    assert find_drift(shop.snapshot, sync) == ["x-dray.backup of a volume of db was changed"]


@pytest.mark.parametrize(
    ("policy", "field"),
    [
        (replace(DATA, is_consistent=False), "volumes.data.x-dray.backup.consistent"),
        (replace(DATA, after=Hook(("a",), privileged=True)), "volumes.data.x-dray.backup.after"),
        (replace(BIND, target="mine"), "x-dray.backup[/srv/app].source"),
    ],
)
def test_a_tenant_may_back_up_only_named_volumes_without_privileges(shop, policy, field):
    """An admin's policy does not block its other changes."""
    shop.apply(replace(DB, backups=(replace(DATA, keep=3),)), "tenant")
    with pytest.raises(PermissionDenied) as caught:
        shop.apply(replace(DB, backups=(policy,)), "tenant")
    assert caught.value.context["field"] == field


def test_a_tenant_gets_no_backup_of_a_host_directory_through_a_volume_that_binds_it():
    """Not even of one that an admin has given it."""
    shop, options = Shop(), (("device", "/srv/db"), ("o", "bind"), ("type", "none"))
    bound = replace(DB, volumes=tuple(replace(v, driver_opts=options) for v in DB.volumes))
    shop.apply(replace(bound, backups=()))
    policy = BackupPolicy("data", "offsite")
    with pytest.raises(PermissionDenied, match="a backup of a host's directory"):
        shop.apply(replace(bound, backups=(policy,)), "tenant")
    shop.apply(replace(bound, backups=(policy,)))


@pytest.mark.parametrize("keys", [{"before": Hook(("a",))}, {"verify": "@daily"}])
def test_a_tenant_cannot_add_backup_hooks_or_verify_to_a_privileged_service(keys):
    """A policy that runs nothing in the container is allowed."""
    shop, plain = Shop(), BackupPolicy("data", "offsite")
    db = select_services(load_project(FILE.replace("db: {", "db: {privileged: true, ")), ["db"])
    shop.apply(replace(db, backups=()))
    shop.apply(replace(db, backups=(plain,)), "tenant")
    with pytest.raises(PermissionDenied, match=r"services\.db\.privileged"):
        shop.apply(replace(db, backups=(replace(plain, **keys),)), "tenant")


def test_a_tenant_cannot_change_the_image_of_a_service_with_a_privileged_hook(shop):
    """As with an admin's privileged `post_start`."""
    backups = (replace(DATA, before=Hook(("a",), privileged=True)),)
    shop.apply(replace(DB, backups=backups))
    newer = select_services(load_project(FILE.replace("db:1", "db:2")), ["db"])
    with pytest.raises(PermissionDenied, match=r"backup\.before: privileged"):
        shop.apply(replace(newer, backups=backups), "tenant")
