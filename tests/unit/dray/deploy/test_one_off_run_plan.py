"""A run from Compose files leaves alone what is deployed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.deploy.run_overrides import RunOverrides
from dray.errors import FailedPrecondition, UsageError
from dray.model import FileMount, Mount, MountKind, ProjectSpec, SecretSpec, VolumeSpec
from dray.scheduler.features.projects.pipeline.core.run_plan import plan_run
from tests.support.builders import a_container, a_service

CONTAINER = replace(
    a_container(),
    secrets=(FileMount("key", "/key"),),
    mounts=(Mount(MountKind.VOLUME, "data", "/data"),),
)
WEB, DB = a_service("web", container=CONTAINER), a_service("db")
SHOP = ProjectSpec(
    "shop",
    (DB, WEB),
    volumes=(VolumeSpec("data", "shop_data"),),
    secrets=(SecretSpec("key", "shop_key"),),
)


def test_a_run_in_a_new_project_deploys_the_other_services_but_not_its_own():
    """Its volume is the one that `up` uses later."""
    plan = plan_run(SHOP, "web", None, may_update=True)
    assert (plan.project, plan.service) == (replace(SHOP, services=(DB,)), WEB)


def test_a_run_mounts_its_secret_under_another_key_than_the_deployed_one():
    """The next `up` must still see that it has changed."""
    plan = plan_run(SHOP, "web", SHOP, may_update=True)
    (secret,), (mount,) = plan.project.secrets, plan.service.task.container.secrets
    assert mount == FileMount(secret.key, "/key")
    assert secret.key != "key"


@pytest.mark.parametrize(
    ("replicas", "may_update", "expected"),
    [(5, True, (DB.scaled(5),)), (5, False, ()), (0, False, ()), (0, True, (DB,))],
)
def test_a_run_starts_a_stopped_dependency_and_keeps_a_running_ones_replicas(
    replicas, may_update, expected
):
    """One that came from other files is not updated either."""
    deployed = replace(SHOP, services=(DB.scaled(replicas),))
    assert plan_run(SHOP, "web", deployed, may_update=may_update).project.services == expected


def test_a_renamed_volume_is_refused():
    """The run would write to the old one."""
    renamed = replace(SHOP, volumes=(VolumeSpec("data", "shop"),))
    with pytest.raises(FailedPrecondition):
        plan_run(renamed, "web", SHOP, may_update=True)


def test_a_volume_flag_replaces_the_mount_of_its_target():
    """Its text is not interpolated."""
    overrides = RunOverrides(volumes=["/srv/$a:/data:ro"])
    (mount,) = overrides.apply(WEB, overrides.parse({})).task.container.mounts
    assert (mount.source, mount.read_only) == ("/srv/$a", True)


@pytest.mark.parametrize("overrides", [RunOverrides(ports=["a:b"]), RunOverrides(volumes=[""])])
def test_malformed_flags_are_refused(overrides):
    """They are checked as in a file."""
    with pytest.raises(UsageError):
        overrides.parse({})
