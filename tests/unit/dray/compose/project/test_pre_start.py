"""Commands of `pre_start` are jobs that their service waits for."""

from __future__ import annotations

from typing import Final

from dray.model import (
    Dependency,
    DependencyCondition,
    EnvVar,
    RestartCondition,
    Security,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
)
from tests.support.compose_configs import a_config, project_of

DONE: Final = DependencyCondition.COMPLETED
MIGRATE: Final = {"command": ["migrate"], "environment": {"B": "2"}}
CHOWN: Final = {"command": ["chown"], "image": "busybox", "user": "root", "privileged": True}


def services(**keys: object) -> dict[str, ServiceSpec]:
    """Return the services of a project whose `web` has two commands before its start."""
    config = a_config({"pre_start": [MIGRATE, CHOWN], "environment": {"A": "1"}, **keys})
    result = project_of(config)
    assert [*result.unsupported_keys, *result.deploy_errors] == []
    return {each.name: each for each in result.project.services}


def test_pre_start_steps_run_in_order_before_the_service() -> None:
    """Each waits for the one before and for what the service needs; the service for all."""
    found = services(depends_on={"db": {"condition": "service_healthy", "restart": True}})
    assert list(found) == ["web", "web-pre-start-1", "web-pre-start-2"]
    db = Dependency("db", DependencyCondition.HEALTHY)
    first, second = (Dependency(f"web-pre-start-{number}", DONE) for number in (1, 2))
    assert found["web-pre-start-1"].depends_on == (db,)
    assert found["web-pre-start-2"].depends_on == (db, first)
    assert found["web"].depends_on[1:] == (first, second)


def test_pre_start_steps_inherit_the_services_settings() -> None:
    """Image, user, variables and mounts are the service's; ends with an error are tried again."""
    found = services(
        user="5",
        working_dir="/srv",
        entrypoint=["/start"],
        cap_drop=["ALL"],
        read_only=True,
        volumes=[{"type": "bind", "source": "/a", "target": "/a"}],
        healthcheck={"test": ["CMD", "x"]},
    )
    one, two = (found[f"web-pre-start-{number}"] for number in (1, 2))
    web = found["web"].task.container
    container = one.task.container
    assert (container.image, container.user, container.mounts) == (web.image, "5", web.mounts)
    assert container.environment == (EnvVar("A", "1"), EnvVar("B", "2"))
    assert (one.mode.kind, one.mode.replicas) == (ServiceModeKind.REPLICATED_JOB, 1)
    assert one.task.restart.condition is RestartCondition.NONE
    assert (container.command, container.entrypoint) == (("migrate",), None)
    assert container.security == Security()
    container = two.task.container
    assert (container.image.reference, container.user) == ("busybox", "root")
    assert container.working_dir == ""
    assert container.security == Security(privileged=True)
    assert (container.command, container.entrypoint) == (("chown",), None)


def test_a_step_with_another_image_does_not_inherit_the_user() -> None:
    """Docker's example gives a folder to the service's user, and is root for it."""
    config = a_config({"user": "1000", "pre_start": [{"image": "busybox", "command": ["chown"]}]})
    job = project_of(config).project.services[-1]
    assert job.task.container.user == ""


def test_steps_of_a_global_service_run_once() -> None:
    """But for data: each node has its own, which one run does not reach."""
    found = services(deploy={"mode": "global"})
    assert found["web-pre-start-1"].mode == ServiceMode(ServiceModeKind.REPLICATED_JOB, 1)


def test_a_long_step_name_is_truncated_to_a_dns_label() -> None:
    """Names are labels in DNS."""
    config = a_config({})
    config["services"] = {"w" * 63: {"image": "x", "pre_start": [MIGRATE]}}
    result = project_of(config)
    assert result.deploy_errors == ()
    assert {len(each.name) for each in result.project.services} == {63}


def test_steps_inherit_no_aliases_labels_ports_or_gpus() -> None:
    """Names, labels, ports and GPUs are the service's own."""
    found = services(
        container_name="mine",
        networks={"front": {"aliases": ["www"]}},
        ports=[{"target": 80, "published": "80"}],
        gpus=[{"count": 1}],
        labels={"a": "b"},
    )
    job = found["web-pre-start-1"]
    assert (job.ports, job.task.container_name, job.task.reservations.gpu) == ((), "", None)
    assert job.task.container.labels == ()
    assert [(each.network, each.aliases) for each in job.task.networks] == [("front", ())]


def test_an_error_that_steps_inherit_is_reported_once() -> None:
    """At the key of the service; one of a step alone, at the step."""
    step = {"command": ["x"], "environment": {"B": "{{.Task.Slots}}"}}
    config = a_config({"environment": {"A": "{{.Task.Slot"}, "pre_start": [MIGRATE, step]})
    result = project_of(config)
    found = [
        each.path for each in (*result.load_errors, *result.unsupported_keys, *result.deploy_errors)
    ]
    assert sorted(found) == ["services.web.environment.A", "services.web.pre_start[1]"]


def test_a_steps_volumes_replace_the_services_at_the_same_target():
    """The service keeps its own."""
    shared = {"type": "bind", "source": "/a", "target": "/a"}
    own = [shared, {"type": "bind", "source": "/seed", "target": "/seed"}]
    found = services(
        volumes=[{**shared, "read_only": True}], pre_start=[{"command": ["cp"], "volumes": own}]
    )
    mounts = {name: spec.task.container.mounts for name, spec in found.items()}
    assert [(m.target, m.read_only) for m in mounts["web"]] == [("/a", True)]
    assert [(m.target, m.read_only) for m in mounts["web-pre-start-1"]] == [
        ("/a", False),
        ("/seed", False),
    ]
