"""Which services would write to the same files, and which of them must wait for another."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.errors import FailedPrecondition
from dray.model import (
    Autoscale,
    EnvVar,
    JobRun,
    NodeCondition,
    Placement,
    ProjectSpec,
    ReachKind,
    ServiceMode,
    ServiceModeKind,
    UpdateOrder,
    VolumeSpec,
)
from dray.scheduler.commands.core.rules import writers
from dray.scheduler.commands.core.rules.volumes import list_empty_volume_warnings
from dray.scheduler.features.volumes.core.problems import list_server_symptoms
from dray.scheduler.nodes.core.conditions import HostStatus, judge_host, list_probing_peers
from dray.scheduler.planning.reconcile import MoveTask
from dray.scheduler.planning.reconcile.data import users
from dray.scheduler.planning.reconcile.data.database_servers import list_server_conflicts
from dray.scheduler.store.core.records import ProjectRecord, VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX
from dray.views import Problem
from tests.support.builders import (
    a_finding,
    a_record,
    a_service,
    a_slot,
    a_snapshot,
    a_task,
    node_id,
)
from tests.unit.scheduler.features.volumes.builders import (
    also_mounting,
    with_container,
    with_extensions,
)
from tests.unit.scheduler.features.volumes.writer_builders import PGDATA, db, mount, on
from tests.unit.scheduler.planning.reconcile import volume_handover

VOLUMES = (
    VolumeSpec("data", "pg"),
    VolumeSpec("new", "shop_new"),
    VolumeSpec("nfs", "nfs", driver_opts=(("device", ":/pg"), ("o", "addr=f"), ("type", "nfs"))),
    VolumeSpec("theirs", "theirs", external=True),
    VolumeSpec("slot", "pg{{.Task.Slot}}"),
    VolumeSpec("second", "pg2"),
    VolumeSpec("apart", f"pg{REPLICA_VOLUME_SUFFIX}"),
)
EXPORT = VolumePin("shop", "/mnt/nfs", node_id(1), export="nfs4 files:/")
GLOBAL, JOB = ServiceMode(ServiceModeKind.GLOBAL), ServiceMode(ServiceModeKind.REPLICATED_JOB)
SPREAD = Placement(replicas_per_node_max=1)


def store(*specs, bank=(), pins=(EXPORT,)):
    """Return a store with services in the projects shop and bank, which declare the same names."""
    records = (*map(a_record, specs), *(a_record(spec, project="bank") for spec in bank))
    return replace(
        a_snapshot(records),
        projects={n: ProjectRecord(ProjectSpec(n, volumes=VOLUMES)) for n in ("shop", "bank")},
        volume_pins={VolumeKey(pin.project, pin.volume): pin for pin in pins},
    )


def run(**fields):
    """Return a run of the database's image."""
    return with_extensions(db("run", mode=JOB), run=JobRun("db", 1, **fields))


OWN_DIRECTORY = with_container(
    db(replicas=2), environment=(EnvVar("PGDATA", PGDATA + "/{{.Task.Slot}}"),)
)
FILES = with_container(db(replicas=2), mounts=(mount("new", "/files"), mount("data")))
SCALED = with_extensions(db(), autoscale=Autoscale(1, 3))


@pytest.mark.parametrize(
    ("snapshot", "expected"),
    [
        (store(FILES), {"pg": 2}),
        (store(SCALED), {}),
        (store(OWN_DIRECTORY), {}),
        (store(with_container(OWN_DIRECTORY, placeholders=False)), {"pg": 2}),
        (store(db(replicas=3, placement=Placement(replicas_per_node_max=2))), {"pg": 2}),
        (store(db(source="nfs", replicas=3, placement=SPREAD)), {"nfs": 3}),
        (store(db(source="/mnt/nfs", replicas=3, placement=SPREAD)), {"/mnt/nfs": 3}),
        (store(db(source="/srv/db", replicas=3, placement=SPREAD)), {}),
        (store(db(source="/srv/db", mode=GLOBAL), pins=[on(1, "/srv/db")]), {}),
        (store(db(source="nfs", mode=GLOBAL)), {"nfs": 2}),
        (store(db(source="slot", replicas=2)), {}),
        (store(db(source="slot", replicas=2), db("b", "second")), {"pg2": 2}),
        (store(db(source="slot"), db("b", "second")), {}),
        (store(db(), db("init", mode=JOB)), {}),
        (store(db(), run()), {"pg": 2}),
        (store(db(), run(stopped="by ann")), {}),
        (store(db(zones="a"), db("b", zones="b")), {"pg": 2}),
        (store(db(zones="a"), db("b", zones="b", mode=GLOBAL)), {}),
        (store(db("a", "theirs", "a"), db("b", "theirs", "b")), {}),
        (store(db("a", "theirs", "a"), db("b", "theirs", "ab")), {"theirs": 2}),
        (store(db(zones="a"), bank=[db(zones="b")]), {}),
        (store(db("a", "nfs", "a"), bank=[db("b", "nfs", "b")]), {"nfs": 2}),
        (store(db("a", "/mnt/nfs", "a"), db("b", "/mnt/nfs", "b", mode=GLOBAL)), {"/mnt/nfs": 2}),
        (store(db("a", "/srv/db", "a"), db("b", "/srv/db", "b")), {"/srv/db": 2}),
    ],
)
def test_database_servers_conflict_unless_each_has_its_own_files(snapshot, expected):
    """Other nodes separate them only if the data is local, and does not pin both to one node."""
    conflicts = list_server_conflicts(snapshot, snapshot.services.values(), with_autoscaling=False)
    assert {conflict.name: count for conflict, count in conflicts.items()} == expected


def test_conflicting_database_servers_are_reported_without_a_grace_period():
    """It says which to stop. Replicas that autoscaling has not added are none."""
    first, second = list_server_symptoms(store(db("a"), db("b", replicas=2)))
    tail = "are database servers on the same files in pg: they can corrupt them"
    problem = Problem("database", "shop/b", "shop", "b")
    assert (first.topic, first.grace_s) == ("database", 0.0)
    assert [first.problem, second.problem] == [
        replace(
            problem,
            message=f"it and shop/a {tail}",
            next_step="dray stop shop/b, or dray stop shop/a",
        ),
        replace(problem, message=f"its 2 replicas {tail}", next_step="dray scale shop/b=1"),
    ]
    assert not list(list_server_symptoms(store(SCALED)))


@pytest.mark.parametrize(
    ("before", "after", "cause", "field"),
    [
        (store(db()), store(SCALED), "3 database servers on volume pg.*autoscale", "services.db"),
        (store(), store(db(source="/srv/db", replicas=2)), "servers on /srv/db,", "services.db"),
        (store(db()), store(db(), db("a")), r"\(if db was renamed", "services.a"),
        (store(), store(db(), db("a")), r"\(give each its own", "services.db"),
        (store(bank=[db()]), store(db(), bank=[db()]), r"\(give each.*bank/db", "services.db"),
        (store(run()), store(db(), run()), r"\(give each.*shop/run", "services.db"),
        (store(db()), store(db(), run()), "this run would be.*`dray exec shop/db`", None),
    ],
)
def test_a_database_conflict_error_names_the_field_of_the_added_service(
    before, after, cause, field
):
    """Only one of the same file may have been renamed."""
    with pytest.raises(FailedPrecondition, match=cause) as caught:
        writers.check_database_servers(before, after, "shop")
    assert caught.value.context.get("field") == field
    writers.check_database_servers(after, after, "shop")


def test_a_job_but_not_a_service_may_write_to_a_running_orphans_volume():
    """A job may share it."""
    old, new = db("old", "apart", image="app"), db("new", image="app")
    with pytest.raises(FailedPrecondition, match="new would write to volume pg beside old"):
        writers.check_orphan_takeover(store(old), store(old, new), "shop", {"old"})
    writers.check_orphan_takeover(store(old), store(old, replace(new, mode=JOB)), "shop", {"old"})


# ---- users


@pytest.mark.parametrize(
    ("spec", "is_written"),
    [
        (db(source="/srv/db"), True),
        (db(source="/run"), False),
        (db(source="slot"), True),
        (db(source="slot", mode=GLOBAL), False),
        (with_container(db(source="slot", mode=GLOBAL), placeholders=False), True),
        (db(mode=GLOBAL), True),
        (db(source="/srv/{{.Task.ID}}"), False),
    ],
)
def test_system_paths_and_per_task_volumes_do_not_count_as_written_data(spec, is_written):
    """Not a path of the system, nor what only one task has a name for."""
    (item,) = users.list_data_mounts(store(spec), a_record(spec))
    assert item.is_written is is_written


def test_an_older_revisions_mounts_include_the_previous_name_of_a_renamed_volume():
    """A key that is not declared has the name that Compose would give it."""
    spec = also_mounting(db(), mount("gone", "/gone"))
    undo = SimpleNamespace(parts=ProjectSpec("shop", volumes=(VolumeSpec("data", "old"),)))
    snapshot = store(spec)
    snapshot = replace(snapshot, projects={"shop": replace(snapshot.projects["shop"], undo=undo)})
    for record, names in ((a_record(spec), ["pg"]), (a_record(spec, revision=0), ["pg", "old"])):
        mounts = users.list_data_mounts(snapshot, record)
        assert [item.name for item in mounts] == [*names, "shop_gone"]
        assert (mounts[-1].record, mounts[-1].mount.target) == (record, "/gone")


@pytest.mark.parametrize(
    ("source", "ours", "theirs", "is_shared"),
    [
        ("/srv/db", on(1, "/srv/db"), on(1, "/srv/db"), True),
        ("/srv/db", on(1, "/srv/db"), on(2, "/srv/db"), False),
        ("/srv/db", on(1, "/srv/db"), None, False),
        ("/srv/db", on(1, "/srv/db", export="a"), on(2, "/srv/db", export="a"), True),
        ("/srv/db", on(1, "/srv/db", export="a"), on(2, "/srv/db", export="b"), False),
        ("data", on(1, "pg"), None, True),
        ("data", on(1, "pg"), on(2, "pg"), False),
        ("theirs", on(1, "theirs"), on(2, "theirs"), True),
    ],
)
def test_another_project_counts_as_a_volume_user_only_if_it_shares_the_same_copy(
    source, ours, theirs, is_shared
):
    """The same name on another node is other data."""
    pins = [ours, *([replace(theirs, project="bank")] if theirs else ())]
    snapshot = store(db(source=source), bank=[db(source=source)], pins=pins)
    services = users.list_services(snapshot, VolumeKey("shop", ours.volume))
    assert {key.project for key in services} == ({"shop", "bank"} if is_shared else {"shop"})


@pytest.mark.parametrize(
    ("volume", "slots"),
    [
        ("pg1", {1}),
        ("pg7", {7}),
        ("pg123456", {123456}),
        ("pg2", set()),
        ("pg", set()),
        ("/srv/db//3", {3}),
    ],
)
def test_a_per_replica_volume_maps_to_its_slot_unless_another_service_mounts_it(volume, slots):
    """Also after a scale-down; but not if another service mounts it by its name."""
    snapshot = store(db(source="slot"), db("b", "second"), db("c"))
    assert users.find_owner_slots(snapshot, VolumeKey("shop", volume)) == slots


# ---- volumes that start empty

WITH_DATA = (on(1, "pg"), on(1, "pg1"), on(1, "/srv/db", is_made=False))


def warn(before, after, pins=WITH_DATA):
    """Return what each warning of an apply advises."""
    warnings = list_empty_volume_warnings(store(*before, pins=pins), store(*after), "shop")
    return [text.partition("the data stays in ")[2] for text in warnings]


@pytest.mark.parametrize(
    ("source", "advice"),
    [
        ("data", "pg. To keep it, deploy with `name: pg` under volumes.new"),
        ("apart", "pg. To keep it, deploy with `name: pg` under volumes.new"),
        ("slot", "pg1. To keep it, deploy with `name: 'pg{{.Task.Slot}}'` under volumes.new"),
        ("/srv/db", "/srv/db. To keep it, mount /srv/db again, or copy it into the volume"),
    ],
)
def test_an_empty_volume_warning_appears_once_and_says_how_to_keep_the_data(source, advice):
    """Whatever else its service mounts."""
    others = (mount("/srv/x", "/x"), mount("nfs", "/n"))
    new = with_container(db(), mounts=(*others, mount("new", f"{PGDATA}/")))
    before = [db(source=source), db("twin", source), a_service()]
    assert warn(before, [new, db("twin", "new")]) == [advice]


def test_each_mount_switched_to_an_empty_volume_gets_a_warning():
    """Also the second of one service."""
    old = also_mounting(db(), mount("/srv/db", "/files"))
    assert len(warn([old], [also_mounting(db(source="new"), mount("second", "/files"))])) == 2


@pytest.mark.parametrize(
    ("new", "pins"),
    [
        (db(source="new"), [on(1, "pg", is_removed=True)]),
        (db(source="new"), [on(1, "pg", is_made=False)]),
        (db(source="new"), [on(1, "pg"), on(1, "shop_new")]),
        (db(source="apart"), WITH_DATA),
        (db(source="theirs"), WITH_DATA),
        (db(source="nfs"), WITH_DATA),
        (with_container(db(), mounts=(mount("new", "/elsewhere"),)), WITH_DATA),
    ],
)
def test_no_warning_without_data_to_lose_or_for_a_volume_that_may_have_some(new, pins):
    """An external one or a network file system is not known to be empty."""
    assert warn([db()], [new], pins) == []


# ---- succession

NFS = "{name: pg, driver_opts: {type: nfs, device: ':/pg', o: addr=files}}"


@pytest.mark.parametrize(
    ("volume", "pin", "condition", "is_started"),
    [
        ("{name: pg}", None, NodeCondition.READY, False),
        ("{name: pg}", replace(volume_handover.PIN, node_id=node_id(1)), NodeCondition.READY, True),
        (NFS, None, NodeCondition.READY, False),
        (NFS, None, NodeCondition.DOWN, False),
    ],
)
def test_a_new_writer_waits_only_for_an_old_task_that_can_reach_the_same_data(
    volume, pin, condition, is_started
):
    """Not for one on another node's copy. One on a silent node still reaches a share."""
    snapshot = volume_handover.deploy(
        {"old": volume_handover.DATA}, {"new": volume_handover.DATA}, volume=volume
    )
    planned = volume_handover.plan(
        snapshot, volume_handover.task_of("old"), pin=pin, condition=condition
    )
    assert volume_handover.list_started(planned) == (["new"] if is_started else [])


def test_services_that_swap_their_data_update_stop_first():
    """Each would otherwise wait for the other."""
    here, there = volume_handover.DATA, 'image: app, volumes: ["/srv/x:/data"]'
    snapshot = volume_handover.deploy({"a": here, "b": there}, {"a": there, "b": here})
    planned = volume_handover.plan(
        snapshot, volume_handover.task_of("a"), volume_handover.task_of("b", 2)
    )
    moves = {(a.slot.service, a.order) for a in planned.actions if isinstance(a, MoveTask)}
    assert moves == {("a", UpdateOrder.STOP_FIRST), ("b", UpdateOrder.STOP_FIRST)}


@pytest.mark.parametrize(
    ("service", "is_stopping", "is_started"),
    [
        (volume_handover.DATA, False, True),
        (volume_handover.DATA, True, False),
        (volume_handover.POSTGRES, False, False),
    ],
)
def test_a_new_writer_waits_for_a_start_first_task_only_if_stopping_or_a_database(
    service, is_stopping, is_started
):
    """A database server always is."""
    old = f"image: app, {volume_handover.START_FIRST}"
    snapshot = volume_handover.deploy({"old": service}, {"old": old, "new": service})
    planned = volume_handover.plan(snapshot, volume_handover.task_of("old", stop=is_stopping))
    assert ("new" in volume_handover.list_started(planned)) is is_started


def test_each_replica_waits_only_for_the_writer_of_its_own_volume():
    """The first one starts at once."""
    replicas = f"{volume_handover.DATA}, deploy: {{replicas: 2}}"
    snapshot = volume_handover.deploy(
        {"old": replicas}, {"new": replicas}, volume="{name: 'pg{{.Task.Slot}}'}"
    )
    planned = volume_handover.plan(snapshot, a_task(1, a_slot(2, "old")), pin=None)
    assert [
        a.slot.slot for a in planned.actions if getattr(a, "slot", None) and a.slot.service == "new"
    ] == [1]


# ---- hosts


def test_a_host_is_probed_by_its_seven_ring_successors():
    """The ring wraps around."""
    ring = [node_id(number) for number in (1, 2, 3, 4, 5, 6, 8, 9, 10)]
    assert list_probing_peers(ring, node_id(7)) == [node_id(n) for n in (8, 9, 10, 1, 2, 3, 4)]
    assert list_probing_peers(ring[:2], node_id(7)) == ring[:2]


@pytest.mark.parametrize(
    ("before", "responses_s", "silences_s", "expected"),
    [
        (None, (), (), None),
        (None, (), (3.0, 5.0), HostStatus(False, 3.0)),
        (None, (2.0, 4.0), (9.0,), HostStatus(True, 4.0)),
        (HostStatus(True, 4.0), (), (3.0, 5.0), HostStatus(False, 5.0)),
        (HostStatus(True, 4.0), (), (3.0, 4.0), HostStatus(True, 4.0)),
    ],
)
def test_a_host_is_up_if_any_peer_gets_a_response_and_down_after_a_later_silence(
    before, responses_s, silences_s, expected
):
    """One response outweighs any silence."""
    findings = [a_finding(ReachKind.REFUSED, since_s) for since_s in responses_s]
    findings += (a_finding(ReachKind.SILENT, since_s) for since_s in silences_s)
    assert judge_host(before, findings) == expected
