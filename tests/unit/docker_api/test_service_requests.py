"""Docker API service specs convert to the model and back."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from dray.docker_api.core.answers.service_specs import service_spec_to_json
from dray.docker_api.core.names import ProjectResources, index_resource_names
from dray.docker_api.core.service_requests import apply_service_changes, parse_service_request
from dray.docker_api.core.values import derive_object_id, parse_body
from dray.errors import InvalidRequest, NotFound
from dray.model import (
    Healthcheck,
    HealthcheckKind,
    LocalDirectory,
    Mount,
    MountKind,
    NetworkMode,
    NetworkSpec,
    ProjectSpec,
    PublishedPort,
    ServiceExtensions,
    ServiceModeKind,
    ServiceSpec,
    VolumeOptions,
    VolumeSpec,
)
from dray.templates.swarm import STANDALONE_SERVICES_PROJECT
from tests.unit.docker_api.sample_service import NAMES, PROJECT, SPEC, WHOLE

OTHER = ProjectSpec("ops", networks=(NetworkSpec("edge", "edge"),))
KNOWN = index_resource_names([PROJECT, OTHER])
BARE: dict[str, Any] = {"Name": "api", "TaskTemplate": {"ContainerSpec": {"Image": "api:1"}}}


def asked(change: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Return the whole service with a change."""
    spec = copy.deepcopy(SPEC)
    change(spec)
    return spec


def test_a_service_spec_round_trips() -> None:
    """Reading and writing are each other's inverse, in all that Docker has words for."""
    found = parse_service_request("web", SPEC, NAMES, KNOWN)
    (warning,) = found.warnings  # it starts first, and has a volume
    assert "the old task stops first" in warning
    told = service_spec_to_json(found.service, NAMES)
    assert told == SPEC
    assert replace(found.project, services=()) == ProjectSpec("shop")


def test_an_image_update_keeps_dray_only_settings() -> None:
    """A change of the image keeps what Docker has no words for."""
    own = replace(WHOLE, dray=ServiceExtensions(priority=5))
    assert apply_service_changes(own, SPEC, NAMES, KNOWN).service == own
    spec = asked(lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Image="nginx:2"))
    found = apply_service_changes(own, spec, NAMES, KNOWN).service
    assert found.task.container.image.reference == "nginx:2"
    assert replace(found, task=own.task) == own
    image = own.task.container.image
    assert replace(found.task, container=replace(found.task.container, image=image)) == own.task


def test_an_update_keeps_the_mounts_of_local_directories() -> None:
    """Docker has no words for their keys and versions."""
    volume = VolumeSpec("./data", "shop_data-01234567", local=LocalDirectory("a" * 64))
    names = replace(NAMES, volumes={volume.key: volume})
    mounts = (
        Mount(MountKind.VOLUME, "./data", "/data", volume=VolumeOptions(nocopy=True)),
        Mount(MountKind.TMPFS, "", "/src", True, files_digest="b" * 64),
    )
    container = replace(WHOLE.task.container, mounts=mounts)
    own = replace(WHOLE, task=replace(WHOLE.task, container=container))
    spec = service_spec_to_json(own, names)
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"].append({"Type": "tmpfs", "Target": "/run"})
    request = apply_service_changes(own, spec, names, KNOWN)
    assert request.service.task.container.mounts[:2] == mounts
    assert not request.project.volumes


def test_go_zero_values_count_as_unset() -> None:
    """Go's programs send them for everything that they leave out."""
    spec = asked(
        lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(
            OomScoreAdj=0, Ulimits=None, Configs=None, CapabilityAdd=[]
        )
    )
    found = apply_service_changes(WHOLE, spec, NAMES, KNOWN).service
    container = found.task.container
    assert (container.limits.ulimits, container.configs, container.security.cap_add) == ((), (), ())


def test_a_service_with_only_an_image_gets_swarm_defaults() -> None:
    """It runs once, on no network, and is started again forever, as in a Swarm."""
    found = parse_service_request(
        "api", BARE, ProjectResources.from_spec(ProjectSpec(STANDALONE_SERVICES_PROJECT)), KNOWN
    )
    assert found.service == ServiceSpec("api", found.service.task)
    assert found.service.mode.replicas == 1
    assert found.service.task.networks == ()
    assert found.service.task.network_mode is NetworkMode.CLUSTER


def test_a_new_service_adds_its_volumes_and_networks_to_the_project() -> None:
    """Volumes are made, and networks of others joined."""
    spec = copy.deepcopy(BARE)
    spec["TaskTemplate"] |= {"Networks": [{"Target": derive_object_id("network", "edge")}]}
    mount = {"Type": "volume", "Source": "shop_new", "Target": "/new"}
    spec["TaskTemplate"]["ContainerSpec"]["Mounts"] = [mount]
    names = ProjectResources.from_spec(ProjectSpec("shop"))
    project = parse_service_request("api", spec, names, KNOWN).project
    assert [(each.name, each.external) for each in project.networks] == [("edge", True)]
    assert [(each.key, each.name, each.external) for each in project.volumes] == [
        ("new", "shop_new", False)
    ]


@pytest.mark.parametrize(
    ("mode", "kind", "counts"),
    [
        ({"Global": {}}, ServiceModeKind.GLOBAL, (0, 0)),
        ({"Replicated": {"Replicas": 0}}, ServiceModeKind.REPLICATED, (0, 0)),
        ({"Replicated": {}}, ServiceModeKind.REPLICATED, (1, 0)),
        (None, ServiceModeKind.REPLICATED, (1, 0)),
        (
            {"ReplicatedJob": {"MaxConcurrent": 2, "TotalCompletions": 5}},
            ServiceModeKind.REPLICATED_JOB,
            (5, 2),
        ),
        ({"ReplicatedJob": {}}, ServiceModeKind.REPLICATED_JOB, (1, 0)),
        ({"GlobalJob": {}}, ServiceModeKind.GLOBAL_JOB, (0, 0)),
    ],
    ids=str,
)
def test_swarm_modes_map_to_service_modes(
    mode: Any, kind: ServiceModeKind, counts: tuple[int, int]
) -> None:
    """Also those that Docker fills in."""
    found = parse_service_request("api", BARE | {"Mode": mode}, NAMES, KNOWN).service.mode
    assert (found.kind, found.replicas, found.parallel_max) == (kind, *counts)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        (lambda spec: spec["TaskTemplate"].update(Networks=[{"Target": "gone"}]), NotFound),
        (lambda spec: spec["TaskTemplate"].update(Runtime="plugin"), InvalidRequest),
        (lambda spec: spec["TaskTemplate"].update(ContainerSpec=[]), InvalidRequest),
        (lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Image=""), InvalidRequest),
        (lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Dir="no"), InvalidRequest),
        (
            lambda spec: spec["TaskTemplate"]["Placement"].update(Constraints=["disk=ssd"]),
            InvalidRequest,
        ),
        (lambda spec: spec["UpdateConfig"].update(Delay="1s"), InvalidRequest),
        (
            lambda spec: spec["TaskTemplate"]["Resources"]["Reservations"].update(
                GenericResources=[{"NamedResourceSpec": {"Kind": "ssd", "Value": "sda"}}]
            ),
            InvalidRequest,
        ),
    ],
    ids=["network", "plugin", "type", "no image", "relative path", "constraint", "text", "named"],
)
def test_an_invalid_service_spec_is_refused(
    change: Callable[[dict[str, Any]], None], error: type[Exception]
) -> None:
    """By the rules of Compose files, before anything is changed."""
    with pytest.raises(error):
        parse_service_request("web", asked(change), NAMES, KNOWN)


def test_fields_are_read_in_any_letter_case() -> None:
    """Docker's Python package writes some as it likes; labels stay as they are."""
    body = b"""{
        "name": "api", "mode": {"replicated": {"replicas": 5}},
        "Labels": {"name": "a", "Name": "b"},
        "TaskTemplate": {
            "runtime": "container",
            "ContainerSpec": {
                "image": "api:1",
                "Healthcheck": {"test": ["NONE"]},
                "privileges": {"seLinuxContext": {"level": "s0"}}
            }
        }
    }"""
    found = parse_service_request("api", parse_body(body), NAMES, KNOWN).service
    assert found.mode.replicas == 5
    assert found.labels == (("Name", "b"), ("name", "a"))
    assert found.task.container.image.reference == "api:1"
    assert found.task.container.healthcheck == Healthcheck(HealthcheckKind.DISABLED)
    assert found.task.container.security.security_opt == ("label=level:s0",)


def test_variables_are_not_interpolated_twice() -> None:
    """`docker stack deploy` has done it: a dollar sign is one."""
    spec = copy.deepcopy(BARE)
    spec["TaskTemplate"]["ContainerSpec"] |= {
        "Env": ["PRICE=5$", "B=${A}", "TWO=$$", "SMILE=\U0001f600"],
        "Labels": {"$a": "`$b`"},
    }
    container = parse_service_request("api", spec, NAMES, KNOWN).service.task.container
    assert {each.name: each.value for each in container.environment} == {
        "B": "${A}",
        "PRICE": "5$",
        "SMILE": "\U0001f600",
        "TWO": "$$",
    }
    assert container.labels == (("$a", "`$b`"),)


def test_placement_platforms_are_normalized_and_unknown_ones_dropped() -> None:
    """`docker` asks the registry for them; attestations are none."""
    spec = copy.deepcopy(BARE)
    told = (("linux", "amd64"), ("linux", "aarch64"), ("unknown", "unknown"), ("", ""))
    platforms = [{"OS": system, "Architecture": processor} for system, processor in told]
    spec["TaskTemplate"]["Placement"] = {"Platforms": platforms}
    found = parse_service_request("api", spec, NAMES, KNOWN).service.placement
    assert found.platforms == ("linux/amd64", "linux/arm64")


def test_a_port_on_two_addresses_keeps_both_across_updates() -> None:
    """The API tells of one; both stay when something else changes, and change with it."""
    ports = tuple(PublishedPort(80, 8080, host_ip=each) for each in ("127.0.0.1", "192.0.2.7"))
    own = replace(WHOLE, ports=ports)
    told = service_spec_to_json(own, NAMES)
    assert [each["PublishedPort"] for each in told["EndpointSpec"]["Ports"]] == [8080]
    told["TaskTemplate"]["ContainerSpec"]["Image"] = "nginx:2"
    assert apply_service_changes(own, told, NAMES, KNOWN).service.ports == ports
    told["EndpointSpec"]["Ports"].append({"TargetPort": 443, "PublishedPort": 8443})
    found = apply_service_changes(own, told, NAMES, KNOWN).service.ports
    assert sorted((each.published, each.host_ip) for each in found) == [
        (8080, "127.0.0.1"),
        (8080, "192.0.2.7"),
        (8443, ""),
    ]
    told["EndpointSpec"]["Ports"] = [{"TargetPort": 80, "PublishedPort": 9090}]
    found = apply_service_changes(own, told, NAMES, KNOWN).service.ports
    assert found == tuple(replace(each, published=9090) for each in ports)
