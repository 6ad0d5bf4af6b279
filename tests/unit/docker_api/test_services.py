"""Services are reported in the format of Docker's API."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.answers.services import build_service_entries
from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.values import derive_object_id
from dray.model import (
    ClusterRecord,
    ContainerSpec,
    FileMount,
    ImageOptions,
    NetworkMode,
    ProjectSpec,
    ServiceMode,
    ServiceModeKind,
    TaskTemplate,
)
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT, swarm_service_id
from dray.views import Rollout, RolloutState, Service, SlotState, SlotStateCount
from tests.support.builders import CLUSTER_ID, a_record, a_service
from tests.unit.docker_api.sample_service import NAMES, PROJECT, SPEC, WHOLE

CLUSTER = ClusterRecord(CLUSTER_ID)


def test_a_fully_populated_service_converts_to_the_expected_swarm_spec() -> None:
    """Every field that both have is there, in Docker's words and units."""
    assert service_spec_to_json(WHOLE, NAMES) == SPEC


def test_standalone_service_constraints_are_reported_without_spaces() -> None:
    """`docker service update --constraint-rm` and Terraform look for that text."""
    found = service_spec_to_json(
        WHOLE, ProjectResources.from_spec(replace(PROJECT, name=STANDALONE_SERVICES_PROJECT))
    )
    assert found["TaskTemplate"]["Placement"]["Constraints"] == ["node.labels.disk==ssd"]


@pytest.mark.parametrize(
    ("path", "told"),
    [("/cfg", "cfg"), ("/shop_cfg", "shop_cfg"), ("/my.cnf", "/my.cnf"), ("/etc/cfg", "/etc/cfg")],
)
def test_a_config_at_its_default_path_is_reported_by_name_and_otherwise_by_path(
    path: str, told: str
) -> None:
    """Without a path of its own it has its name, and else the path that was asked for."""
    container = ContainerSpec(ImageOptions("x"), configs=(FileMount("cfg", path),))
    found = service_spec_to_json(replace(WHOLE, task=TaskTemplate(container)), NAMES)
    assert found["TaskTemplate"]["ContainerSpec"]["Configs"][0]["File"]["Name"] == told


def test_a_standalone_service_has_no_stack_prefix_or_label() -> None:
    """Nothing calls it part of a stack."""
    found = service_spec_to_json(
        a_service(), ProjectResources.from_spec(ProjectSpec(STANDALONE_SERVICES_PROJECT))
    )
    assert (found["Name"], found["Labels"]) == ("web", {})


@pytest.mark.parametrize(
    ("mode", "told", "has_policy"),
    [
        (ServiceMode(ServiceModeKind.GLOBAL, 0), {"Global": {}}, True),
        (ServiceMode(ServiceModeKind.GLOBAL_JOB, 0), {"GlobalJob": {}}, False),
        (
            ServiceMode(ServiceModeKind.REPLICATED_JOB, 5, 2),
            {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}},
            False,
        ),
    ],
    ids=["global", "global job", "job"],
)
def test_service_modes_are_reported_in_swarm_format(
    mode: ServiceMode, told: dict[str, Any], has_policy: bool
) -> None:
    """Jobs have no update policy in Swarm."""
    found = service_spec_to_json(a_service(mode=mode), NAMES)
    assert found["Mode"] == told
    assert ("UpdateConfig" in found) is has_policy


def listed(service: Service, **options: bool) -> dict[str, Any]:
    """Return a service as lists have it."""
    (entry,) = build_service_entries([service], lambda _: NAMES, CLUSTER, **options)
    return entry.json


def test_a_service_reports_its_vip_for_each_network() -> None:
    """Its own address is there once for each network, as Traefik looks for it."""
    record = replace(a_record(WHOLE, revision=7), vip="10.224.0.9")
    found = listed(Service(record))
    assert found["ID"] == swarm_service_id("shop", "web")
    assert found["Version"] == {"Index": 7}
    assert found["Endpoint"]["VirtualIPs"] == [
        {"NetworkID": derive_object_id("network", name), "Addr": "10.224.0.9/16"}
        for name in ("shop_default", "edge")
    ]
    on_host = replace(WHOLE, task=replace(WHOLE.task, network_mode=NetworkMode.HOST))
    found = listed(Service(replace(record, spec=on_host)))
    assert "VirtualIPs" not in found["Endpoint"]
    assert found["Spec"]["TaskTemplate"]["Networks"] == [{"Target": "host"}]


def test_a_service_reports_its_running_count_on_request() -> None:
    """What runs and fails its check still runs."""
    states = (SlotStateCount(SlotState.RUNNING, 2), SlotStateCount(SlotState.UNHEALTHY, 1))
    service = Service(a_record(), states, desired=4)
    assert "ServiceStatus" not in listed(service)
    status = {"RunningTasks": 3, "DesiredTasks": 4, "CompletedTasks": 0}
    assert listed(service, with_status=True)["ServiceStatus"] == status


@pytest.mark.parametrize(
    ("state", "is_converged", "told"),
    [
        (RolloutState.RUNNING, False, "updating"),
        (RolloutState.PAUSED, False, "paused"),
        (RolloutState.ROLLING_BACK, False, "rollback_started"),
        (RolloutState.ROLLED_BACK, True, "rollback_completed"),
        (RolloutState.COMPLETED, True, "completed"),
        (RolloutState.COMPLETED, False, None),
    ],
)
def test_update_status_is_completed_only_after_convergence(
    state: RolloutState, is_converged: bool, told: str | None
) -> None:
    """Programs that wait for a change would else end after one of the replicas alone."""
    found = listed(Service(a_record(), is_converged=is_converged, rollout=Rollout(state)))
    assert found.get("UpdateStatus", {}).get("State") == told
