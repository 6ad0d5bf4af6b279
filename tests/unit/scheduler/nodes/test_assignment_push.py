"""A node is sent everything that its tasks need, and nothing more."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    ContentKind,
    ContentRef,
    ExpectedPorts,
    FileMount,
    Mount,
    MountKind,
    NetworkAttachment,
    NetworkSpec,
    ProjectParts,
    ProjectSpec,
    ServiceAddress,
    ServiceExtensions,
    ServiceMode,
    ServiceModeKind,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    SessionAffinity,
    VolumeSpec,
)
from dray.scheduler.nodes.core.assignment_push import PushCache, build_assignment_push
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from tests.support.builders import a_key, a_record, a_service, a_slot, a_snapshot, a_task, node_id

CONFIG = ContentRef(ContentKind.CONFIG, "nginx", "shop_nginx", b"c" * 32, 3)
UNUSED = ContentRef(ContentKind.CONFIG, "other", "shop_other", b"o" * 32, 3)
SECRET = ContentRef(ContentKind.SECRET, "nginx", "shop_nginx", b"s" * 32, 3)
LOGIN = ContentRef(ContentKind.REGISTRY_AUTH, "registry.local", digest=b"r" * 32)
PROJECT = ProjectRecord(
    ProjectSpec(
        "shop",
        networks=(NetworkSpec("back", "shop_back"), NetworkSpec("front", "shop_front")),
        volumes=(VolumeSpec("data", "shop_data"), VolumeSpec("logs", "shop_logs")),
    ),
    (CONFIG, UNUSED, SECRET, LOGIN),
)


def with_everything(mode: ServiceMode | None = None) -> ServiceSpec:
    """Return a service on one network, with a volume and a config."""
    spec = a_service(mode=mode)
    container = replace(
        spec.task.container,
        mounts=(Mount(MountKind.VOLUME, "data", "/data"), Mount(MountKind.BIND, "/srv", "/srv")),
        configs=(FileMount("nginx", "/etc/nginx"),),
    )
    task = replace(spec.task, container=container, networks=(NetworkAttachment("front"),))
    return replace(spec, task=task)


def with_task(record: ServiceRecord, *pins: VolumePin) -> Snapshot:
    """Return a store in which node n1 has one task of a service."""
    snapshot = a_snapshot([record], {1: [a_task(1)]})
    return replace(
        snapshot,
        projects={"shop": PROJECT},
        volume_pins={VolumeKey(pin.project, pin.volume): pin for pin in pins},
    )


def parts(snapshot: Snapshot) -> ProjectParts:
    """Return what node n1 is told of the one project."""
    share = build_assignment_push(snapshot, node_id(1))
    assert share is not None
    (found,) = share.projects
    return found


def test_no_assignment_is_pushed_to_a_node_that_never_had_one() -> None:
    """Unknown is not empty."""
    assert build_assignment_push(a_snapshot(), node_id(1)) is None


def test_an_assignment_includes_only_resources_that_its_tasks_use() -> None:
    """Only the networks, volumes and contents that the tasks use; credentials in any case."""
    record = replace(a_record(with_everything()), vip="10.224.0.1")
    snapshot = with_task(record)
    share = build_assignment_push(snapshot, node_id(1))
    assert share is not None
    entry = replace(record.spec_entry, expected_ports=ExpectedPorts(), files=(CONFIG,))
    assert share.assignment.specs == (entry,)
    labels = (("com.docker.compose.project", "shop"), ("com.docker.compose.volume", "data"))
    assert parts(snapshot) == ProjectParts(
        "shop",
        (PROJECT.spec.networks[1],),
        (replace(PROJECT.spec.volumes[0], labels=labels),),
        (),
        (LOGIN, CONFIG),
        (ServiceAddress("web", "10.224.0.1"),),
        held_services=("web",),
    )


@pytest.mark.parametrize(
    ("pin", "creatable"),
    [
        (VolumePin("shop", "shop_data", node_id(1)), ("shop_data",)),
        (VolumePin("shop", "shop_data", node_id(1), is_made=True), ()),
        (VolumePin("shop", "shop_data", node_id(2)), ()),
        (VolumePin("shop", "shop_logs", node_id(1)), ()),
    ],
    ids=["pinned here", "made before", "pinned elsewhere", "another volume"],
)
def test_a_volume_is_creatable_only_on_its_pinned_node_and_only_until_created(
    pin: VolumePin, creatable: tuple[str, ...]
) -> None:
    """A volume that has been there is never made again, empty."""
    assert parts(with_task(a_record(with_everything()), pin)).creatable_volumes == creatable


def test_nodes_share_cached_parts_only_if_they_need_the_same() -> None:
    """A volume may be created on its own node alone."""
    services = [replace(a_record(a_service(name)), vip="10.224.0.1") for name in ("api", "www")]
    names = ("web", "web", "api", "api", "www")
    tasks = {n: [a_task(n, a_slot(n, name))] for n, name in enumerate(names, 1)}
    snapshot = replace(
        a_snapshot([a_record(with_everything()), *services], tasks),
        projects={"shop": PROJECT},
        volume_pins={VolumeKey("shop", "shop_data"): VolumePin("shop", "shop_data", node_id(1))},
    )
    cache = PushCache(snapshot)
    pushes = [build_assignment_push(snapshot, node_id(n), cache) for n in tasks]
    assert pushes == [build_assignment_push(snapshot, node_id(n)) for n in tasks]
    assert [push.projects[0].creatable_volumes for push in pushes[:2]] == [("shop_data",), ()]
    assert pushes[2].projects[0] is pushes[3].projects[0]


def test_a_global_service_creates_its_volume_on_every_node() -> None:
    """Nothing pins it: each node has data of its own."""
    spec = with_everything(ServiceMode(ServiceModeKind.GLOBAL, 0))
    assert parts(with_task(a_record(spec))).creatable_volumes == ("shop_data",)


def test_a_plugin_or_nfs_volume_may_be_created_without_a_pin() -> None:
    """A driver's volume, or a share of a server, is the same wherever it is made."""
    for volume in (
        VolumeSpec("data", "shop_data", driver="ceph"),
        VolumeSpec("data", "shop_data", driver_opts=(("type", "nfs"),)),
    ):
        snapshot = with_task(a_record(with_everything()))
        project = replace(PROJECT, spec=replace(PROJECT.spec, volumes=(volume,)))
        told = parts(replace(snapshot, projects={"shop": project}))
        assert told.creatable_volumes == ("shop_data",)


def test_a_bind_volume_may_be_recreated_only_on_its_pinned_node() -> None:
    """The folder that it shows has the data; its node makes it again if its options change."""
    options = (("device", "/srv"), ("o", "bind"), ("type", "none"))
    volume = VolumeSpec("data", "shop_data", driver_opts=options)
    project = replace(PROJECT, spec=replace(PROJECT.spec, volumes=(volume,)))
    for number, expected in ((1, ("shop_data",)), (2, ())):
        pin = VolumePin("shop", "shop_data", node_id(number), is_made=True)
        snapshot = with_task(a_record(with_everything()), pin)
        told = parts(replace(snapshot, projects={"shop": project}))
        assert told.creatable_volumes == expected


@pytest.mark.parametrize(
    ("name", "creatable"),
    [
        ("{{.Service.Name}}-data", ("shop_web-data",)),
        ("data-{{.Task.Slot}}", ("data-1",)),
        ("data-{{.Node.Hostname}}", ("data-{{.Node.Hostname}}",)),
    ],
)
def test_templated_volume_names_are_expanded_for_the_tasks_on_the_node(
    name: str, creatable: tuple[str, ...]
) -> None:
    """What is pinned is made once; what belongs to a node or a task is made wherever one is."""
    pins = [
        VolumePin("shop", "shop_web-data", node_id(1)),
        VolumePin("shop", "data-1", node_id(1)),
        VolumePin("shop", "data-2", node_id(1)),
    ]
    service = with_everything()
    container = replace(service.task.container, placeholders=True)
    service = replace(service, task=replace(service.task, container=container))
    snapshot = with_task(a_record(service), *pins)
    spec = replace(PROJECT.spec, volumes=(VolumeSpec("data", name),))
    told = parts(replace(snapshot, projects={"shop": replace(PROJECT, spec=spec)}))
    assert told.creatable_volumes == creatable


def test_an_older_task_comes_with_the_revision_that_it_runs() -> None:
    """The newest one is not what every task runs."""
    old = a_record(a_service(image="web:1"))
    snapshot = a_snapshot(
        [a_record(a_service(image="web:2"), revision=2)],
        {1: [a_task(1), a_task(2, a_slot(2), revision=2)]},
    )
    snapshot = replace(snapshot, revisions={(a_key(), ServiceRevision(1)): old})
    share = build_assignment_push(snapshot, node_id(1))
    assert share is not None
    assert [spec.service_revision for spec in share.assignment.specs] == [1, 2]
    assert share.projects == (ProjectParts("shop"),)


def test_a_new_vip_and_session_affinity_are_pushed_for_older_revisions_tasks() -> None:
    """Their revision's own address and affinity are out of date, though what runs is the same."""
    old = replace(a_record(a_service()), vip="10.224.0.1")
    sticky = ServiceExtensions(session_affinity=SessionAffinity.CLIENT_IP)
    for vip in ("", "10.224.0.2"):
        newest = replace(a_record(a_service(dray=sticky), revision=2), vip=vip)
        snapshot = a_snapshot([newest], {1: [a_task(1)]})
        snapshot = replace(snapshot, revisions={(a_key(), ServiceRevision(1)): old})
        share = build_assignment_push(snapshot, node_id(1))
        assert share is not None
        (entry,) = share.assignment.specs
        assert (entry.service_revision, entry.client_ip_affinity) == (1, True)
        addresses = (ServiceAddress("web", vip),) if vip else ()
        assert share.projects == (
            ProjectParts(
                "shop", service_addresses=addresses, held_services=("web",) if vip else ()
            ),
        )


def test_an_undefined_network_gets_a_project_prefixed_name() -> None:
    """A task that outlives its network's entry must not join another project's network."""
    snapshot = with_task(a_record(with_everything()))
    snapshot = replace(snapshot, projects={"shop": ProjectRecord(ProjectSpec("shop"))})
    assert parts(snapshot).networks == (NetworkSpec("front", "shop_front"),)
