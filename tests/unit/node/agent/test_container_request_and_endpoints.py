"""The container, files and volumes of an attempt, and the endpoint published for it."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from dray.images import registry_of
from dray.model import (
    Assignment,
    AttemptState,
    ContentKind,
    ContentRef,
    DeviceRequest,
    EndpointPort,
    Epoch,
    FileMount,
    GpuRequest,
    Health,
    Link,
    Mount,
    MountKind,
    NetworkAttachment,
    NetworkMode,
    NetworkSpec,
    ProjectParts,
    PublishedPort,
    PublishMode,
    ResourceReservations,
    Security,
    ServiceAddress,
    ServiceKey,
    StoreRevision,
    TaskSpecEntry,
    VolumeSpec,
)
from dray.node.agent.core.assignment import AssignedTasks
from dray.node.agent.core.container_request import (
    AttemptSpec,
    build_container_request,
    build_device_requests,
    format_container_name,
    list_file_requests,
    list_namespace_providers,
    resolve_non_cluster_network,
)
from dray.node.agent.core.published_endpoints import build_service_facts, list_dns_clients
from dray.node.agent.core.task import TaskState
from dray.node.runtime.core.volumes import filter_removable_volumes, plan_volumes
from dray.node.runtime.interface import ContainerNetwork, Refused, Volume
from tests.support.clusters.node_agent import CLUSTER, NODE, a_task, an_entry, task_id

DB = ServiceKey("shop", "db")


def a_work(entry: TaskSpecEntry | None = None, *, parts: ProjectParts | None = None) -> AttemptSpec:
    """Return the second attempt of a task."""
    return AttemptSpec(
        CLUSTER, "n1", a_task(3), entry or an_entry(), parts or ProjectParts("shop"), 2
    )


def test_a_container_is_named_after_its_attempt() -> None:
    """The name is the same whenever it is asked for, and says whose it is."""
    name = format_container_name(a_work())
    assert name == format_container_name(a_work())
    assert name.startswith("dray-shop-web-3-")
    assert name.endswith("-2")
    other = dataclasses.replace(a_work(), attempt=3)
    assert format_container_name(other) != name


def test_a_request_has_the_tasks_identity_hostname_and_variables() -> None:
    """Variables, host name and identity follow from the task."""
    request = build_container_request(a_work(), ContainerNetwork("dray"), mounts=(), shared={})
    assert request.identity.attempt == 2
    assert request.hostname == "web-3"
    environment = dict(request.environment)
    assert environment["DRAY_SERVICE"] == "web"
    assert environment["DRAY_FENCE"].endswith(task_id(3))


def test_a_container_has_swarm_compatible_labels() -> None:
    """A file's own label of the same name wins."""
    work = dataclasses.replace(a_work(), node_id="n7")
    labels = dict(
        build_container_request(work, ContainerNetwork("dray"), mounts=(), shared={}).spec.labels
    )
    assert labels["com.docker.stack.namespace"] == "shop"
    assert labels["com.docker.swarm.service.name"] == "shop_web"
    assert labels["com.docker.swarm.task.name"] == f"shop_web.3.{task_id(3)}"
    own = ("com.docker.stack.namespace", "mine")
    template = work.spec_entry.template
    container = dataclasses.replace(template.container, labels=(own,))
    template = dataclasses.replace(template, container=container)
    work = dataclasses.replace(
        work, spec_entry=dataclasses.replace(work.spec_entry, template=template)
    )
    request = build_container_request(work, ContainerNetwork("dray"), mounts=(), shared={})
    assert own in request.spec.labels


def test_only_the_server_of_an_import_gives_composes_labels() -> None:
    """Without `config-hash`, the real Compose leaves the container alone."""
    prefix, work = "com.docker.compose.", a_work()
    own = ((f"{prefix}project", "shop"),)
    parts = dataclasses.replace(work.project_parts, import_node_id="n7", import_labels=own)

    def find_labels(node_id: str) -> dict[str, str]:
        placed = dataclasses.replace(work, project_parts=parts, node_id=node_id)
        request = build_container_request(placed, ContainerNetwork("dray"), mounts=(), shared={})
        return {k.removeprefix(prefix): v for k, v in request.spec.labels if k.startswith(prefix)}

    expected = {"project": "shop", "service": "web", "container-number": "3", "oneoff": "False"}
    assert (find_labels("n7"), find_labels("n8")) == (expected, {})


def test_uts_host_sets_no_hostname() -> None:
    """Docker refuses a host name beside `uts: host`."""
    entry = an_entry(security=Security(uts_mode="host"))
    request = build_container_request(a_work(entry), ContainerNetwork("dray"), mounts=(), shared={})
    assert request.hostname == ""


def test_a_container_with_dockers_socket_keeps_the_default_hostname() -> None:
    """Dozzle and Portainer's agent ask for the container of that name."""
    mounts = (Mount(MountKind.BIND, "/var/run/docker.sock", "/var/run/docker.sock"),)
    for entry in (an_entry(mounts=mounts), an_entry(mounts=mounts, engine_socket=True)):
        request = build_container_request(
            a_work(entry), ContainerNetwork("dray"), mounts=(), shared={}
        )
        assert request.hostname == ""


def test_the_next_attempt_inherits_anonymous_volumes_through_volumes_from() -> None:
    """New ones in their place would be empty."""
    mounts = (Mount(MountKind.VOLUME, "", "/cache"), Mount(MountKind.VOLUME, "shop_db", "/data"))
    network = ContainerNetwork("dray")
    first = build_container_request(a_work(), network, mounts=mounts, shared={})
    assert (first.spec.mounts, first.volumes_from) == (mounts, "")
    second = build_container_request(a_work(), network, mounts=mounts, shared={}, previous_id="c1")
    assert (second.spec.mounts, second.volumes_from) == (mounts[1:], "c1")


def test_shared_namespaces_refer_to_the_owners_container() -> None:
    """Network stack, processes and IPC of another service's container on the node."""
    security = Security(pid_mode="service:db", ipc_mode="service:db")
    entry = an_entry(network_mode=NetworkMode.SERVICE, network_mode_target="db", security=security)
    work = a_work(entry)
    assert list_namespace_providers(work) == (DB,)
    network = resolve_non_cluster_network(work, {DB: "c7"})
    assert network == ContainerNetwork("container:c7")
    request = build_container_request(work, network, mounts=(), shared={DB: "c7"})
    assert request.spec.security.pid_mode == "container:c7"
    assert request.hostname == ""


@pytest.mark.parametrize(
    ("mode", "name"),
    [(NetworkMode.HOST, "host"), (NetworkMode.NONE, "none"), (NetworkMode.CLUSTER, "")],
)
def test_host_and_none_network_modes_map_to_dockers_networks(mode: NetworkMode, name: str) -> None:
    """The machine's own stack and none at all are Docker's words."""
    network = resolve_non_cluster_network(a_work(an_entry(network_mode=mode)), {})
    assert (network.name if network is not None else "") == name


def test_a_config_or_secret_unknown_to_the_leader_refuses_the_attempt() -> None:
    """One that is not in the cluster refuses the attempt."""
    ref = ContentRef(ContentKind.CONFIG, "site", "shop_site", b"d" * 32)
    mount = FileMount("site", "/etc/site")
    entry = an_entry(configs=(mount,))
    found = list_file_requests(a_work(entry, parts=ProjectParts("shop", contents=(ref,))))
    assert not isinstance(found, Refused)
    assert [(each.content, each.mount) for each in found] == [(ref, mount)]
    assert isinstance(list_file_requests(a_work(entry)), Refused)


@pytest.mark.parametrize(
    ("reference", "host"),
    [
        ("nginx", "docker.io"),
        ("library/nginx:1", "docker.io"),
        ("registry.example/team/web:2", "registry.example"),
        ("localhost:5000/web", "localhost:5000"),
        ("localhost/web", "localhost"),
    ],
)
def test_the_registry_host_is_parsed_from_an_image_reference(reference: str, host: str) -> None:
    """As Docker reads image references."""
    assert registry_of(reference) == host


def test_only_creatable_non_external_volumes_are_created_and_the_rest_required() -> None:
    """What is not creatable, or external, must be there."""
    parts = ProjectParts(
        "shop",
        volumes=(
            VolumeSpec("a", "shop_a"),
            VolumeSpec("b", "shop_b"),
            VolumeSpec("c", "ours", external=True),
        ),
        creatable_volumes=("shop_a", "ours"),
    )
    mounts = tuple(Mount(MountKind.VOLUME, key, f"/{key}") for key in "abc")
    bind = Mount(MountKind.BIND, "/srv", "/srv")
    plan = plan_volumes((*mounts, bind), parts, CLUSTER)
    assert not isinstance(plan, Refused)
    assert [mount.source for mount in plan.mounts] == ["shop_a", "shop_b", "ours", "/srv"]
    assert [request.name for request in plan.to_create] == ["shop_a"]
    assert plan.required_names == ("shop_b", "ours")
    assert ("dray.volume", "a") in plan.to_create[0].labels
    assert ("com.docker.stack.namespace", "shop") in plan.to_create[0].labels
    assert isinstance(plan_volumes(mounts, ProjectParts("shop"), CLUSTER), Refused)


def test_a_running_task_is_published_with_address_ports_and_aliases() -> None:
    """Address, ports, networks and aliases; ingress ports and the service's own address."""
    entry = an_entry(
        ports=(
            PublishedPort(80, 8080, name="http"),
            PublishedPort(53, 53, mode=PublishMode.HOST),
        ),
        networks=(NetworkAttachment("front", aliases=("www",), ipv4_address="10.5.0.9"),),
        container_name="shop-web",
        expose=("9000-9001/udp", "80"),
        links=(Link("db", "database"),),
        dns=("192.0.2.1",),
        client_ip_affinity=True,
    )
    parts = ProjectParts(
        "shop",
        networks=(NetworkSpec("front", "shop_front"),),
        service_addresses=(ServiceAddress("web", "10.224.0.9"),),
    )
    tasks = (a_task(1), a_task(2), a_task(3))
    assignment = Assignment(CLUSTER, NODE, Epoch(1, 5), StoreRevision(1), tasks, (entry,))
    assigned = AssignedTasks(assignment, {"shop": parts})
    states = [
        TaskState(
            task_id(1), tasks[0].slot, state=AttemptState.RUNNING, container_id="c1",
            address="10.192.0.2", health=Health.HEALTHY,
        ),
        TaskState(
            task_id(2), tasks[1].slot, state=AttemptState.STOPPING, container_id="c2",
            address="10.192.0.3",
        ),
        TaskState(task_id(3), tasks[2].slot, state=AttemptState.PULLING),
    ]  # fmt: skip
    facts = build_service_facts(assigned, states, "10.0.0.1")[ServiceKey("shop", "web")]
    assert (facts.vip, facts.affinity) == ("10.224.0.9", True)
    assert facts.published == (entry.ports[0],)
    assert facts.static == (("shop_front", "10.5.0.9"),)
    first, second = facts.endpoints
    assert (first.address, first.draining, second.draining) == ("10.192.0.2", False, True)
    assert first.networks == ("shop_front",)
    assert first.aliases == (("shop_front", "shop-web"), ("shop_front", "www"))
    assert first.ports == (
        EndpointPort(53),
        EndpointPort(80, "tcp", "http"),
        EndpointPort(9000, "udp"),
        EndpointPort(9001, "udp"),
    )
    known = list_dns_clients(assigned, states)
    assert known.keys() == {"10.192.0.2", "10.192.0.3"}
    assert known["10.192.0.2"].links == (("database", DB),)
    assert known["10.192.0.2"].has_servers


def test_a_host_network_container_is_published_at_the_node_address() -> None:
    """It has no address of its own."""
    entry = an_entry(network_mode=NetworkMode.HOST)
    task = a_task(1)
    assignment = Assignment(CLUSTER, NODE, Epoch(1, 5), StoreRevision(1), (task,), (entry,))
    state = TaskState(task_id(1), task.slot, state=AttemptState.RUNNING, container_id="c")
    facts = build_service_facts(AssignedTasks(assignment), [state], "10.0.0.1")
    assert facts[ServiceKey("shop", "web")].endpoints[0].address == "10.0.0.1"


@pytest.mark.parametrize(
    ("changes", "is_there"),
    [
        pytest.param({"next_attempt_unix_s": 100.1}, True, id="about to start again"),
        pytest.param({"next_attempt_unix_s": 105.0}, False, id="after a pause"),
        pytest.param({}, False, id="never again"),
        pytest.param({"next_attempt_unix_s": 100.1, "address": ""}, False, id="no address"),
        pytest.param({"next_attempt_unix_s": 100.1, "failures": 4}, False, id="crashes on"),
        pytest.param({"next_attempt_unix_s": 100.1, "is_wanted": False}, False, id="unwanted"),
        pytest.param({"state": AttemptState.CREATING, "attempt": 2}, True, id="next attempt"),
        pytest.param({"state": AttemptState.CREATING, "attempt": 1}, False, id="first attempt"),
        pytest.param(
            {"state": AttemptState.CREATING, "attempt": 2, "tries": 1}, False, id="refused"
        ),
        pytest.param(
            {"state": AttemptState.PENDING, "attempt": 2, "reason": "waits for the leader"},
            False,
            id="waits",
        ),
    ],
)
def test_an_exited_container_stays_published_only_if_it_restarts_at_once(
    changes: dict[str, Any], is_there: bool
) -> None:
    """It is published as starting: who has no other one waits for it."""
    task = a_task(1)
    ended = TaskState(
        task_id(1), task.slot, state=AttemptState.FAILED, container_id="c", address="10.192.0.2",
        health=Health.HEALTHY, since_unix_s=100.0,
    )  # fmt: skip
    assignment = Assignment(CLUSTER, NODE, Epoch(1, 5), StoreRevision(1), (task,), (an_entry(),))
    states = [dataclasses.replace(ended, **changes)]
    facts = build_service_facts(AssignedTasks(assignment), states, "10.0.0.1")
    found = [(e.address, e.health) for e in facts[ServiceKey("shop", "web")].endpoints]
    assert found == ([("10.192.0.2", Health.STARTING)] if is_there else [])


A, B, C = "GPU-a", "GPU-b", "GPU-c"
GPU = ("gpu",)
ALL = DeviceRequest(count=-1, capabilities=GPU)


@pytest.mark.parametrize(
    ("devices", "gpu_ids", "wanted"),
    [
        pytest.param((), (), (), id="none"),
        pytest.param(
            (DeviceRequest(count=2, capabilities=GPU),),
            (A, B),
            (DeviceRequest(device_ids=(A, B), capabilities=GPU),),
            id="chosen ones in place of a number",
        ),
        pytest.param(
            (
                DeviceRequest(count=1, capabilities=GPU),
                DeviceRequest("other", count=3),
                DeviceRequest("nvidia", count=1),
            ),
            (A, B),
            (
                DeviceRequest(device_ids=(A,), capabilities=GPU),
                DeviceRequest("other", count=3),
                DeviceRequest("nvidia", device_ids=(B,)),
            ),
            id="each request gets its own",
        ),
        pytest.param(
            (DeviceRequest(device_ids=(C,), capabilities=GPU),),
            (A,),
            (DeviceRequest(device_ids=(C,), capabilities=GPU),),
            id="named by the user",
        ),
        pytest.param((ALL,), (A,), (ALL,), id="all"),
        pytest.param(
            (),
            (A,),
            (DeviceRequest("nvidia", device_ids=(A,), capabilities=GPU),),
            id="asked for beside Compose",
        ),
    ],
)
def test_docker_is_asked_for_the_gpus_that_placement_chose(
    devices: tuple[DeviceRequest, ...], gpu_ids: tuple[str, ...], wanted: tuple[DeviceRequest, ...]
) -> None:
    """By their ids, so that no two tasks get the same one."""
    assert build_device_requests(ResourceReservations(devices=devices), gpu_ids) == wanted


def test_a_share_of_a_gpu_is_on_the_chosen_device_alone() -> None:
    """A request without a count means all, but a program would then use the first one."""
    reservations = ResourceReservations(gpu=GpuRequest(1, 250), devices=(ALL,))
    assert [request.device_ids for request in build_device_requests(reservations, (B,))] == [(B,)]


def test_only_the_projects_own_volumes_are_removed() -> None:
    """By labels; a volume of the same name that somebody else made is kept."""

    def a_volume(name: str, cluster: str, project: str) -> Volume:
        labels = (("dray.cluster-id", cluster), ("dray.project", project), ("own", "label"))
        return Volume(name, labels=labels)

    volumes = [
        a_volume("shop_data", CLUSTER, "shop"),
        a_volume("shop_kept", CLUSTER, "shop"),
        a_volume("shop_other", CLUSTER, "other"),
        a_volume("shop_foreign", "another", "shop"),
        Volume("shop_bare"),
    ]
    names = ("shop_data", "shop_other", "shop_foreign", "shop_bare", "shop_gone")
    assert filter_removable_volumes(names, volumes, "shop", CLUSTER) == ("shop_data",)
