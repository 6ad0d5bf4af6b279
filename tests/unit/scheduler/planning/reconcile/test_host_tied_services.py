"""Services that reach each other through their host share a node."""

from __future__ import annotations

import pytest

from dray.model import NodeCondition, ServiceKey
from dray.scheduler.features.projects.pipeline.core.host_notes import check_host_assumptions
from dray.scheduler.planning.rebalance import unmovable_services
from dray.scheduler.planning.reconcile.data.host_groups import get_host_ties
from tests.contract.reconcile.world import World
from tests.support.builders import a_record
from tests.support.compose_configs import project_of


def _bind(path, *others, read_only=False):
    return {
        "volumes": [
            {"type": "bind", "source": source, "target": source, "read_only": read_only}
            for source in (path, *others)
        ]
    }


def _on(number):
    return {"deploy": {"placement": {"constraints": [f"node.hostname == n{number}"]}}}


def _project(name="shop", **services):
    services = {
        key: {"image": key, "restart": "always", **value} for key, value in services.items()
    }
    return project_of({"name": name, "services": services}).project


def _deploy(world, name="shop", **services):
    for spec in _project(name, **services).services:
        world.services[ServiceKey(name, spec.name)] = a_record(spec, project=name)
    world.settle()
    return world


def _list_used_nodes(world):
    return [
        n
        for n, tasks in world.tasks.items()
        if tasks and world.conditions[n] is NodeCondition.READY
    ]


HOST = {"network_mode": "host"}
SOCKET = _bind("/var/run/docker.sock")
CALLER = HOST | {"command": ["get", "localhost:80"]}


@pytest.mark.parametrize(
    ("app", "store"),
    [
        (HOST, HOST),
        (CALLER, {"ports": [{"target": 80, "published": "80", "mode": "host"}]}),
        ({"extra_hosts": ["host.docker.internal=host-gateway"]}, HOST),
        (_bind("/var/run/pg/socket", read_only=True), _bind("/run/pg")),
        (_bind("/srv/a/b", read_only=True), _bind("/srv/a")),
        ({"ipc": "host"}, {"ipc": "host"}),
        (SOCKET, {"labels": {"ofelia.enabled": "true"}}),
    ],
)
@pytest.mark.parametrize("node", [2, 3])
def test_services_that_communicate_through_the_host_start_on_one_node(app, store, node) -> None:
    """The constraint of one of them decides for both."""
    assert _list_used_nodes(_deploy(World.of(), app=app, store=store | _on(node))) == [node]


@pytest.mark.parametrize(
    ("app", "store"),
    [
        (CALLER, {"ports": [{"target": 80, "published": "80", "host_ip": "127.0.0.1"}]}),
        (HOST, HOST | {"scale": 2}),
        (HOST, HOST | {"mem_reservation": 2**30}),
        (SOCKET, SOCKET),
        (_bind("/run/dbus"), _bind("/run/dbus")),
        (_bind("/srv/a"), _bind("/srv/ab")),
    ],
)
def test_services_that_do_not_communicate_through_the_host_get_no_host_tie(app, store) -> None:
    """They remain free to spread."""
    assert not get_host_ties(_deploy(World.of(), app=app, store=store).snapshot())


def test_a_read_only_bind_mount_follows_its_writer_in_another_project() -> None:
    """A copy of the writing project does not."""
    world = _deploy(World.of(), store=_bind("/srv/a") | _on(3))
    assert _list_used_nodes(_deploy(world, "blog", app=_bind("/srv/a", read_only=True))) == [3]
    world = _deploy(_deploy(World.of(), store=_bind("/srv/a")), "copy", store=_bind("/srv/a"))
    assert not get_host_ties(world.snapshot())


@pytest.mark.parametrize(("paths", "count"), [((), 1), (("/srv/data",), 0)])
def test_a_group_fails_over_together_or_waits_for_its_data(paths, count) -> None:
    """A client that left alone would still be apart when the node returns."""
    world = _deploy(World.of(), app=_bind("/run/pg"), store=_bind("/run/pg", *paths))
    (node,) = _list_used_nodes(world)
    world.conditions[node] = NodeCondition.DOWN
    world.settle()
    assert [len(world.tasks[number]) for number in _list_used_nodes(world)] == [2] * count


def test_rebalancing_leaves_tied_services_alone() -> None:
    """It would move them one by one."""
    world = _deploy(World.of(), app={"ipc": "host"}, store={"ipc": "host"}, other={})
    unmovable = unmovable_services(world.snapshot(), world.observed(), lambda _: True)
    assert {key.service for key in unmovable} == {"app", "store"}


def test_a_drain_moves_host_tied_services_to_one_other_node() -> None:
    """Neither service holds the other back."""
    world = _deploy(World.of(), app=CALLER, store=HOST)
    world.drained.update(_list_used_nodes(world))
    world.settle()
    (node,) = _list_used_nodes(world)
    assert node not in world.drained


def test_host_tied_services_constrained_to_different_nodes_run_with_a_note() -> None:
    """The note is about the one that depends on the other."""
    world = _deploy(World.of(), app=CALLER | _on(1), store=HOST | _on(2))
    assert _list_used_nodes(world) == [1, 2]
    assert [note.subject for note in world.plan().notes] == ["shop/app"]


@pytest.mark.parametrize(
    "service",
    [SOCKET, SOCKET | {"image": "traefik"}, CALLER, {"pid": "host"}, _bind("/dev/ttyUSB0")],
)
def test_a_host_dependent_service_gets_a_warning_unless_constrained(service) -> None:
    """A constraint silences it."""
    for project, count in ((_project(app=service), 1), (_project(app=service | _on(1)), 0)):
        assert len(list(check_host_assumptions(project.services, project))) == count


def test_a_drain_does_not_move_a_socket_client_whose_server_has_local_data() -> None:
    """It is not restarted either."""
    world = _deploy(World.of(), app=_bind("/run/pg"), store=_bind("/run/pg", "/srv/data"))
    before = world.all_tasks()
    world.drained.update(_list_used_nodes(world))
    world.settle()
    assert world.all_tasks() == before
