"""Label proxies see the tasks of all nodes as containers."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.docker_api.core.discovery import records, responses
from dray.docker_api.core.discovery.callers import ContainerScope, identify_task
from dray.docker_api.core.names import ProjectResources
from dray.model import (
    AttemptReport,
    AttemptState,
    EnvVar,
    Health,
    NetworkAttachment,
    NetworkMode,
    ProjectSpec,
)
from dray.node.runtime.docker.core.image_config import config_from_image
from dray.views import SlotState, Task
from tests.support.builders import a_service, a_slot, node_id, task_id

IMAGES = {
    "sha256:1": config_from_image(
        {"Config": {"ExposedPorts": {"80/tcp": {}, "x": {}}, "Labels": {"a": "b"}}}
    )
}


def _task(number, service="web", health=Health.NONE, **fields):
    report = AttemptReport(
        task_id(number),
        1,
        AttemptState.RUNNING,
        health,
        str(number) * 64,
        f"10.0.0.{number}",
        image_digest="sha256:1",
    )
    task = Task(
        a_slot(number, service), SlotState.RUNNING, task_id(number), node_id(1), observed=report
    )
    return replace(task, **fields)


def _define(node_address="", **fields):
    spec = a_service()
    template = replace(spec.task, **{"networks": (NetworkAttachment("default"),), **fields})
    resources = ProjectResources.from_spec(ProjectSpec("shop"))
    return records.TaskDefinition(replace(spec, task=template), resources, node_address)


def _build(*tasks, before=None, **by_service):
    definitions = {task.task_id: by_service.get(task.slot.service, _define()) for task in tasks}
    return records.build_containers(tasks, definitions, IMAGES, before or {})


def _list(containers, local=(), **filters):
    rows = responses.merge_lists(
        local, containers, {key: frozenset({text}) for key, text in filters.items()}
    )
    return "".join(row["Id"][0] for row in rows)


@pytest.mark.parametrize(
    ("config", "scope"),
    [
        ({"Image": "registry:5000/library/traefik:v3@sha256:1"}, "CLUSTER"),
        ({"Image": "lucaslorentz/caddy-docker-proxy"}, "CLUSTER"),
        ({"Image": "nginxproxy/nginx-proxy:alpine"}, "CLUSTER"),
        ({"Image": "tecnativa/docker-socket-proxy"}, "CLUSTER"),
        ({"Cmd": ["sh", "-c", "run --providers.docker=true"]}, "CLUSTER"),
        ({"Cmd": ["run", "--configFile=/etc/traefik.yml"]}, "CLUSTER"),
        ({"Env": ["TRAEFIK_PROVIDERS_DOCKER=true"]}, "CLUSTER"),
        ({"Labels": {"docker-api.dray.containers": "cluster"}}, "CLUSTER"),
        ({"Image": "traefik", "Labels": {"docker-api.dray.containers": "node"}}, "NODE"),
        ({"Image": "tecnativa/docker-socket-proxy", "Env": ["POST=1"]}, "BY_CLIENT"),
        ({"Image": "amir20/dozzle", "Labels": {"traefik.enable": "true"}}, "BY_CLIENT"),
    ],
)
def test_container_scope_is_cluster_for_proxies_unless_a_label_overrides_it(config, scope) -> None:
    """The label overrides what the image and the settings suggest."""
    labels = {"dray.task-id": task_id(1), **config.get("Labels", {})}
    assert identify_task({"Config": config | {"Labels": labels}}).scope is ContainerScope[scope]


def test_a_remote_container_exposes_ports_address_health_and_labels() -> None:
    """Ports and labels come from the file and from the image."""
    containers = _build(_task(1, health=Health.HEALTHY), web=_define(expose=("90-91",)))
    details = responses.build_details(responses.find_container(containers, "1" * 12))
    assert list(details["NetworkSettings"]["Ports"]) == ["80/tcp", "90/tcp", "91/tcp"]
    assert details["NetworkSettings"]["Networks"]["shop_default"]["IPAddress"] == "10.0.0.1"
    assert details["State"]["Health"]["Status"] == "healthy"
    assert _list(containers, label="com.docker.compose.service=web", health="healthy") == "1"
    assert _list(containers, label="a=b", network="shop_default", name="^dray-shop-web") == "1"
    assert _list(containers, network="other") == ""


def test_a_shared_network_namespace_has_its_owners_address() -> None:
    """The owner is another container, or the node."""
    containers = _build(
        *(_task(1), _task(2, "side"), _task(3, "host")),
        side=_define(networks=(), network_mode=NetworkMode.SERVICE, network_mode_target="web"),
        host=_define("192.0.2.1", networks=(), network_mode=NetworkMode.HOST),
    )
    assert [item.address for item in containers.values()] == ["10.0.0.1", "10.0.0.1", "192.0.2.1"]


@pytest.mark.parametrize(
    "fields",
    [{"is_stopping": True}, {"is_unheard": True}, {"state": SlotState.UNKNOWN, "observed": None}],
)
def test_a_stopping_or_unreachable_task_is_listed_until_another_replica_is_ready(fields) -> None:
    """A route is never left empty because of a doubt."""
    before, task = _build(_task(1)), _task(1, **fields)
    assert _list(_build(task, _task(2, health=Health.STARTING), before=before)) == "12"
    assert _list(_build(task, _task(2), before=before)) == "2"


def test_a_task_with_a_local_container_is_not_listed_twice() -> None:
    """Containers that are no tasks stay in the list."""
    row = {"Id": "a", "Names": ["/a"], "State": "running", "Labels": {"dray.task-id": task_id(1)}}
    assert _list(_build(_task(1), _task(2)), [row, {"Id": "b"}]) == "ab2"


def test_container_changes_become_filterable_start_die_and_health_events() -> None:
    """An unchanged container has none."""
    before = _build(_task(1), _task(2, health=Health.STARTING), _task(4))
    after = _build(_task(2, health=Health.HEALTHY), _task(3), _task(4))
    actions = [event["Action"] for event in responses.list_events(before, after, {}, 1.0)]
    assert actions == ["health_status: healthy", "start", "die"]
    (event,) = responses.list_events(before, after, {"event": frozenset({"die"})}, 1.0)
    assert event["id"] == "1" * 64


def test_environments_are_persisted_only_if_they_have_routing_variables() -> None:
    """A damaged file counts as missing."""
    web, db = (
        _define(container=replace(a_service().task.container, environment=(EnvVar(name, "x"),)))
        for name in ("VIRTUAL_HOST", "PASSWORD")
    )
    data = records.encode_containers(_build(_task(1), _task(2, "db"), web=web, db=db))
    stored = records.decode_containers(data).values()
    assert [container.environment for container in stored] == [["VIRTUAL_HOST=x"], []]
    assert records.decode_containers(data[:-5]) is None
