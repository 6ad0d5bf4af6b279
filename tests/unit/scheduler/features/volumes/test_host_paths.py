"""A server's directory is retired exactly while its data is on another node."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.cli.views.data_protection import ProtectionView
from dray.model import Mount, MountKind, ServerDirectory
from dray.scheduler.features.protection.core.coverage import describe_change
from dray.scheduler.features.volumes.core.host_paths import (
    list_commands,
    list_frozen_mirror_symptoms,
    list_host_path_symptoms,
    list_return_notes,
)
from dray.scheduler.features.volumes.core.lost_writes import list_loss_symptoms
from dray.scheduler.store.core.volume_records import LostWrites, VolumeReplication
from dray.views import GetProtectionResponse, HostPathReport, ProtectionChange
from tests.support.builders import a_container, a_service
from tests.unit.scheduler.features.volumes.builders import (
    DATA,
    N1,
    N2,
    cluster,
    service,
    with_node,
    with_store,
)

REPORT = HostPathReport("shop", "./data", "shop_data", "/srv/data")


def observe(report, pin, has_volume=True):
    """Return the store and the nodes, with these changes of n1's report and of the pin."""
    volumes = frozenset(["shop_data"] if has_volume else [])
    view = with_node(cluster(), N1, host_paths=(replace(REPORT, **report),), volumes=volumes)
    pins = {} if pin is None else {DATA: replace(view.snapshot.volume_pins[DATA], **pin)}
    return with_store(view, volume_pins=pins).snapshot, {N1: view.observed.nodes[N1]}


@pytest.mark.parametrize(
    ("report", "pin", "has_volume", "actions"),
    [
        ({}, {}, True, []),
        ({}, None, True, []),  # adopted, and not pinned yet
        ({}, {"node_id": N2}, True, ["RETIRE"]),
        ({"is_removed": True}, {"node_id": N2}, False, ["RETIRE"]),
        ({"is_retired": True}, {"node_id": N2}, True, []),
        ({"is_retired": True}, {}, True, ["RESUME"]),
        ({"is_retired": True}, {}, False, []),
        ({"is_removed": True}, {"host_path": "/srv/data"}, False, []),
        ({"is_removed": True}, {}, True, ["RELEASE"]),
        ({"is_removed": True}, None, False, ["RELEASE"]),
    ],
)
def test_the_pin_decides_what_becomes_of_a_path(report, pin, has_volume, actions):
    """The node cannot tell a move from a deletion, or a stale copy from the current one."""
    commands = list_commands(*observe(report, pin, has_volume))
    assert [command.action.name for _, command in commands] == actions


def test_a_path_is_a_problem_from_the_failover_until_its_note_is_removed():
    """Its node may be down, and so cannot report that itself."""
    assert not list(list_host_path_symptoms(*observe({}, {})))
    for report in ({}, {"is_retired": True, "problem": "is retired"}):
        [symptom] = list_host_path_symptoms(*observe(report, {"node_id": N2}))
        assert "/srv/data on n1" in symptom.problem.message
    assert not list(list_host_path_symptoms(*observe({"is_retired": True}, {"node_id": N2})))


def test_a_projects_retired_paths_are_one_problem_with_the_command_that_ends_it():
    """`dray node activate` names it too."""
    moved = {"node_id": N2, "left_node_id": N1}
    snapshot, nodes = observe({"is_retired": True, "problem": "is retired"}, moved)
    [report] = nodes[N1].host_paths
    node = replace(nodes[N1], host_paths=(report, replace(report, key="./logs")))
    first, second = list_host_path_symptoms(snapshot, {N1: node})
    assert (first.shown_below, second.shown_below) == (None, first.key)
    assert first.problem.next_step == "dray volume move shop n1"
    [note] = list_return_notes(snapshot, snapshot.nodes[N1])
    assert note.endswith("dray volume move shop n1")
    assert not list_return_notes(snapshot, snapshot.nodes[N2])


def test_a_failover_with_lost_writes_and_retired_paths_is_one_problem():
    """One command ends both, once the node has returned."""
    state = VolumeReplication(lost_writes=(LostWrites(1, "n1", 1.0, 2.0, kept_volume="kept"),))
    moved = {"node_id": N2, "left_node_id": N1, "replication": state}
    snapshot, nodes = observe({"is_retired": True, "problem": "is retired"}, moved)
    [loss], [path] = list_loss_symptoms(snapshot), list_host_path_symptoms(snapshot, nodes)
    assert (loss.shown_below, path.shown_below) == (None, loss.key)
    assert loss.problem.actions[-1].command == "dray volume move shop n1 --dismiss"


@pytest.mark.parametrize("reports", [(REPORT,), ()])
def test_protect_names_the_path_beforehand(reports):
    """It promises a current path only if the node has reported that it keeps it."""
    view = with_node(cluster(service()), N1, host_paths=reports)
    pin = replace(view.snapshot.volume_pins[DATA], host_path=REPORT.path, replication=None)
    view = with_store(view, volume_pins={DATA: pin})
    data = describe_change(view, view.snapshot, ())[0]
    assert data.is_host_path_live == bool(reports)
    shown = ProtectionView(GetProtectionResponse(data=(data,)), (), {}, ProtectionChange())
    assert any("/srv/data on n1" in note for note in shown.list_notes())


def test_a_retired_path_names_the_volume_with_its_last_writes():
    """The server's jobs are not stopped for a move."""
    snapshot, nodes = observe({"is_retired": True, "problem": "is retired"}, {"node_id": N2})
    node = replace(nodes[N1], volume_keys={"kept": ("shop", "./data.diverged-1")})
    [symptom] = list_host_path_symptoms(snapshot, {N1: node})
    assert "shop/./data.diverged-1" in symptom.problem.message


@pytest.mark.parametrize(("node", "subjects"), [("n1", []), ("gone", ["shop/./certs"])])
def test_a_mirror_without_its_server_is_a_problem(node, subjects):
    """Its certificate would expire in silence."""
    directory = ServerDirectory(node, "/srv/certs", "./certs")
    mount = Mount(MountKind.TMPFS, "", "/certs", True, server_directory=directory)
    view = cluster(a_service("web", container=replace(a_container(), mounts=(mount,))))
    view = with_store(view, node_names={"n1": N1})
    assert [item.problem.subject for item in list_frozen_mirror_symptoms(view.snapshot)] == subjects
