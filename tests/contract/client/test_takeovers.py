"""The leader takes a Compose project over, and returns it, without ever allowing two writers."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace

import pytest

from dray.api.v1.cluster_pb2 import EndTakeoverRequest
from dray.client import Write
from dray.cluster.directories import make_directory_volume_name
from dray.errors import AlreadyExists, FailedPrecondition, Unavailable
from dray.images import imported_reference
from dray.model import (
    AttemptState,
    Health,
    LocalDirectory,
    ServiceKey,
    TaskPorts,
    VolumeSpec,
)
from dray.names import RequestId
from dray.node.agent.core.container_request import AttemptSpec, build_container_request
from dray.node.agent.core.published_endpoints import build_endpoint
from dray.node.agent.core.task import TaskState
from dray.node.dns.core.hostnames import read_hostname
from dray.node.runtime.interface import ContainerNetwork
from dray.scheduler.commands.core.draft import WriteContext
from dray.scheduler.commands.core.projects import ApplyRequest
from dray.scheduler.features.takeovers import loop
from dray.scheduler.features.takeovers.core import progress, writes
from dray.scheduler.features.takeovers.feature import TakeoverHandlers
from dray.scheduler.nodes.core.assignment_push import build_assignment_push
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import REBOOT_KEY, takeover_key, volume_key
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import VolumeKey
from dray.scheduler.store.core.volume_records import VolumeOperation, VolumeReplication
from dray.scheduler.store.interface import Put
from dray.views import (
    ChangedFiles,
    ComposeAction,
    ComposeProcess,
    DirectoryClaim,
    StorageAnswer,
    StoredImage,
    TakeoverPhase,
)
from tests.contract.client.commands import run_command
from tests.contract.client.rig import cluster, running
from tests.contract.client.takeover_rig import DB, FILE, WEB, Rig
from tests.contract.sync.rig import FENCE
from tests.support.builders import CLUSTER_ID, a_node, a_slot, a_task, an_id, node_id
from tests.unit.dray.compose.loading import load_project

CALL = WriteContext(RequestId(an_id(9)), 0.0)


@asynccontextmanager
async def two_nodes():
    """Give a rig, with a client of the scheduler that does not lead."""
    async with cluster(2) as made:
        await made.register(a_node(1), a_node(2))
        made.lead()
        async with made.client(made.schedulers[1]) as client:
            rig = Rig(made, client)
            async with rig.term:
                yield rig


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    monkeypatch.setattr(loop, "RETRY_INTERVAL_S", 0.02)
    monkeypatch.setattr(loop, "POLL_INTERVAL_S", 0.01)


async def test_a_takeover_starts_tasks_in_dependency_order_after_compose_has_stopped():
    """A lost node and a new leader only delay it; nothing else changes the project meanwhile."""
    async with two_nodes() as rig:
        await rig.start(write=Write(dry_run=True))
        assert (rig.actions, rig.snapshot.projects) == ([ComposeAction.INSPECT], {})
        write = Write(request_id=RequestId(an_id(7)))
        await rig.start(write=write)
        await rig.start(write=write)
        assert rig.snapshot.volume_pins[VolumeKey("shop", "shop_data")].node_name == "n2"
        rig.errors[ComposeAction.STOP] = [Unavailable("the connection was lost")]
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STOPPING, has_problem=True)
        assert not rig.plan_starts()
        with pytest.raises(FailedPrecondition, match="is being imported"):
            await rig.client.scale_services("shop", {"web": 2})
        await rig.begin_term()
        rig.errors.clear()
        await rig.wait(TakeoverPhase.STARTING)
        assert rig.plan_starts() == {"db": node_id(2)}
        assert rig.snapshot.port_verdicts[ServiceKey("shop", "db")].expected.listening == (5432,)
        starting = running(DB, health=Health.STARTING)
        await rig.run_tasks(starting)
        assert not rig.plan_starts()
        await rig.run_tasks(replace(starting, ports=TaskPorts((5432,), is_server=True)))
        assert rig.plan_starts() == {"web": node_id(2)}
        await rig.run_tasks(running(DB, health=Health.HEALTHY), running(WEB))
        await rig.wait(TakeoverPhase.DONE)
        with pytest.raises(AlreadyExists):
            await rig.start()


async def test_the_plan_does_not_report_that_tasks_wait():
    """The takeover itself holds them."""
    async with two_nodes() as rig:
        warnings = (await rig.start(write=Write(dry_run=True))).header.warnings
        (warning,) = (text for text in warnings if not text.startswith("note: "))
        assert warning.startswith("shop/data holds a database and has no backup")


async def test_a_failed_takeover_resumes_compose_only_after_its_tasks_are_gone():
    """If its containers do not start, that is stored, and a user may have it tried again."""
    async with two_nodes() as rig:
        await rig.start()
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STARTING)
        await rig.run_tasks(replace(running(DB), state=AttemptState.FAILED, exit_code=1))
        assert "db does not serve" in (await rig.wait(TakeoverPhase.RETURNING)).failure
        record = rig.snapshot.projects["shop"]
        assert (record.is_removing, record.remove_volumes) == (True, False)
        await rig.begin_term()
        assert ComposeAction.RESUME not in rig.actions
        rig.errors[ComposeAction.RESUME] = [FailedPrecondition("shop-db-1 has exited")]
        await rig.made.assign({2: []})
        await rig.wait(TakeoverPhase.RETURNED, has_problem=True)
        rig.errors.clear()
        await rig.client.end_takeover("shop", is_undo=True)
        await rig.wait(TakeoverPhase.RETURNED)


async def test_a_takeover_whose_compose_stop_fails_resumes_the_compose_containers():
    """As when Compose has recreated a container since the plan."""
    async with two_nodes() as rig:
        await rig.start()
        rig.errors[ComposeAction.STOP] = [FailedPrecondition("Compose has started shop-db-2")]
        await rig.begin_term()
        assert "shop-db-2" in (await rig.wait(TakeoverPhase.RETURNED)).failure
        assert rig.actions[-2:] == [ComposeAction.STOP, ComposeAction.RESUME]


@pytest.mark.parametrize("is_shared", [False, True])
async def test_undo_removes_the_second_names_of_tagged_images(is_shared):
    """A prune would keep them in place of the tags. Another project's name and an only one stay."""
    db, web, old = (imported_reference(name, "a" * 64) for name in ("postgres", "web", "old"))
    async with two_nodes() as rig:
        await rig.take_over()
        if is_shared:
            other = await asyncio.to_thread(load_project, f"services: {{db: {{image: '{db}'}}}}")
            await rig.client.apply_project(replace(other, name="other"))
        tags = [("postgres:latest", db), ("web:latest", web), (old,)]
        rig.storage = StorageAnswer(tuple(StoredImage(names[0], names) for names in tags))
        await rig.client.end_takeover("shop", is_undo=True)
        await rig.made.assign({2: []})
        await rig.wait(TakeoverPhase.RETURNED)
        assert rig.removed_images == ([web] if is_shared else [db, web])


async def test_replicating_a_volume_removes_the_compose_containers_and_prevents_undo():
    """Docker would refuse to replace a volume of the stopped containers."""
    async with two_nodes() as rig:
        await rig.take_over()
        await rig.client.end_takeover("shop", Write(dry_run=True), is_undo=True)
        text = FILE.replace("{data: {}}", "{data: {x-dray: {copies: 2}}}")
        await rig.client.apply_project(await asyncio.to_thread(load_project, text))
        await rig.wait(TakeoverPhase.CLOSED)
        assert rig.actions[-1] is ComposeAction.REMOVE
        with pytest.raises(FailedPrecondition, match="volume data is replicated"):
            await rig.client.end_takeover("shop", is_undo=True)


async def test_a_takeover_with_other_placement_volumes_or_env_is_refused_before_any_stop():
    """Also for a client that asks for no plan first."""
    async with two_nodes() as rig:
        elsewhere = "deploy: {placement: {constraints: [node.hostname == n1]}}, restart:"
        with pytest.raises(FailedPrecondition, match="web could not start on n2"):
            await rig.start(FILE.replace("restart:", elsewhere))
        with pytest.raises(FailedPrecondition, match="the container has shop_data at"):
            await rig.start(FILE.replace("data: {}", "data: {name: new}"), accepts_differences=True)
        db, web = rig.containers
        setup = replace(web.setup, process=ComposeProcess((("PASSWORD", "hunter2"),)))
        rig.containers = (db, replace(web, setup=setup))
        with pytest.raises(FailedPrecondition, match="variables differ: PASSWORD") as refusal:
            await rig.start()
        assert "hunter2" not in str(refusal.value)
        assert (set(rig.actions), rig.snapshot.projects) == ({ComposeAction.INSPECT}, {})


async def test_finish_removes_the_compose_containers_under_a_new_leader_and_prevents_undo():
    """It is refused until the import has succeeded, and changes no service."""
    async with two_nodes() as rig:
        await rig.start()
        with pytest.raises(FailedPrecondition, match="has not succeeded"):
            await rig.client.end_takeover("shop", is_undo=False)
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STARTING)
        await rig.run_tasks(running(DB, health=Health.HEALTHY), running(WEB))
        await rig.wait(TakeoverPhase.DONE)
        services = rig.snapshot.services
        rig.errors[ComposeAction.REMOVE] = [Unavailable("the connection was lost")]
        await rig.client.end_takeover("shop", is_undo=False)
        await rig.wait(TakeoverPhase.CLOSING, has_problem=True)
        with pytest.raises(FailedPrecondition, match="finished with --finish"):
            await rig.client.end_takeover("shop", is_undo=True)
        await rig.begin_term()
        rig.errors.clear()
        await rig.wait(TakeoverPhase.CLOSED)
        assert (await run_command(rig.made, "import", "compose", "shop", "--finish", "-y"))[0] == 0
        assert (rig.snapshot.services, ComposeAction.RESUME in rig.actions) == (services, False)


async def test_an_import_is_done_only_after_composes_containers_were_saved():
    """A script may delete a volume as soon as the command returns."""
    async with two_nodes() as rig:
        await rig.take_over()
        assert (rig.snapshot.takeovers["shop"].is_saved, rig.actions[-1]) == (
            True,
            ComposeAction.SAVE,
        )


async def test_containers_that_were_not_saved_are_saved_later(monkeypatch):
    """Such as those of an earlier release. The failure is reported, and fails no import."""
    monkeypatch.setattr(loop, "SAVE_RETRY_INTERVAL_S", 0.02)
    async with two_nodes() as rig:
        rig.errors[ComposeAction.SAVE] = [FailedPrecondition("the disk is full")]
        await rig.start()
        await rig.change(phase=TakeoverPhase.DONE)
        await rig.begin_term()
        assert not (unsaved := await rig.wait(TakeoverPhase.DONE, has_problem=True)).is_saved
        # Not after `down`: its user may have gone back to those containers by hand.
        driver = loop.TakeoverLoop(rig.made.first.app, FENCE)
        assert not driver._is_due(replace(rig.snapshot, projects={}), unsaved)
        rig.errors.clear()
        assert (await rig.wait(TakeoverPhase.DONE)).is_saved


@pytest.mark.parametrize("error", [FailedPrecondition("it was deleted"), Unavailable("it is down")])
async def test_an_undo_stops_nothing_unless_the_node_can_create_the_containers(error):
    """The project would be down, under dray and under Compose."""
    async with two_nodes() as rig:
        await rig.take_over()
        rig.errors[ComposeAction.CHECK] = [error]
        handlers = rig.made.first.app.get(TakeoverHandlers)
        with pytest.raises(type(error), match=error.message):
            await handlers.end_takeover(EndTakeoverRequest(project="shop", is_undo=True))
        assert not rig.snapshot.projects["shop"].is_removing


async def test_the_result_of_undoing_an_old_import_is_kept():
    """Otherwise the command would never learn it, and a failed return could not be retried."""
    async with two_nodes() as rig:
        await rig.take_over()
        await rig.term.aclose()
        old = replace(rig.snapshot.takeovers["shop"], started_unix_s=1.0)
        await rig.made.write(Put(takeover_key("shop"), encode(old)))
        await rig.client.end_takeover("shop", is_undo=True)
        returning = await rig.wait(TakeoverPhase.RETURNING)
        returned = replace(returning, phase=TakeoverPhase.RETURNED)
        expiry = loop.TakeoverLoop(rig.made.first.app, FENCE)
        assert not expiry._is_due(replace(rig.snapshot, projects={}), returned)


async def test_an_imported_host_name_outlasts_later_deployments():
    """Only its own slot has it, peers resolve it, and it is kept as long as the data."""
    async with two_nodes() as rig:
        db, web = rig.containers
        rig.containers = (replace(db, setup=replace(db.setup, hostname="0123456789ab")), web)
        await rig.take_over()
        await rig.client.apply_project(await asyncio.to_thread(load_project, FILE))
        task = replace(DB, service_revision=rig.snapshot.services[DB.slot.service_key].revision)
        await rig.made.assign({2: [task]})
        push = build_assignment_push(rig.snapshot, node_id(2))
        [entry], [parts] = push.assignment.specs, push.projects
        for slot, hostname in ((1, "0123456789ab"), (2, "db-2")):
            work = AttemptSpec(CLUSTER_ID, "n2", a_task(1, a_slot(slot, "db")), entry, parts, 1)
            request = build_container_request(work, ContainerNetwork(), mounts=(), shared={})
            assert request.hostname == hostname
        state = TaskState(task.task_id, task.slot, task.service_revision)
        assert read_hostname(build_endpoint(task, entry, parts, state, "")) == "0123456789ab"
        old = replace(rig.snapshot.takeovers["shop"], started_unix_s=1.0)
        expiry = loop.TakeoverLoop(rig.made.first.app, FENCE)
        assert not expiry._is_due(replace(rig.snapshot, projects={}), old)
        assert expiry._is_due(replace(rig.snapshot, projects={}, volume_pins={}), old)


@pytest.mark.parametrize(
    "changes",
    [
        {"node_id": node_id(1), "is_adopted": True},
        {"node_id": node_id(1), "is_adopted": False, "generation": 2},
        {"node_id": node_id(1), "is_adopted": False, "generation": 1},  # after `down --volumes`
        {"operation": VolumeOperation("1", "move", "stop", node_id=node_id(1))},
    ],
)
async def test_an_import_is_not_undone_once_its_volume_moves(changes):
    """Also before the leader has removed Compose's containers, and after an incomplete return."""
    async with two_nodes() as rig:
        await rig.take_over()
        await rig.term.aclose()
        pin = replace(rig.snapshot.volume_pins[VolumeKey("shop", "shop_data")], **changes)
        await rig.made.write(Put(volume_key("shop", "shop_data"), encode(pin)))
        with pytest.raises(FailedPrecondition, match="shop_data has left n2"):
            await rig.client.end_takeover("shop", is_undo=True)
        done = rig.snapshot.takeovers["shop"]
        returned = replace(done, phase=TakeoverPhase.RETURNED, problem="shop-db-1 has exited")
        later = replace(rig.snapshot, projects={}, takeovers={"shop": returned})
        with pytest.raises(FailedPrecondition, match="shop_data has left n2"):
            writes.end_takeover(later, "shop", CALL, is_undo=True)
        await rig.begin_term()
        await rig.wait(TakeoverPhase.CLOSED)
        assert ComposeAction.RESUME not in rig.actions


async def test_an_undo_is_refused_where_compose_would_not_get_the_current_data():
    """Its containers are stopping, its node or directory is gone, or dray runs it again."""
    async with two_nodes() as rig:
        await rig.start()
        with pytest.raises(FailedPrecondition, match="are being stopped"):
            await rig.client.end_takeover("shop", is_undo=True)
        await rig.change(phase=TakeoverPhase.RETURNED, problem="shop-db-1 has exited")
        with pytest.raises(FailedPrecondition, match="has returned"):
            await rig.client.end_takeover("shop", is_undo=True)
        name = make_directory_volume_name("shop", "./data")
        volume = VolumeSpec("./data", name, local=LocalDirectory())
        claim = DirectoryClaim(volume, "/srv/shop/data", ("n2",), True)
        await rig.change(phase=TakeoverPhase.DONE, problem="", directories=(claim,))
        with pytest.raises(FailedPrecondition, match="node n2 was removed"):
            writes.end_takeover(replace(rig.snapshot, nodes={}), "shop", CALL, is_undo=True)
        pin = rig.snapshot.volume_pins[VolumeKey("shop", "shop_data")]
        pin = replace(pin, volume=name, node_id=node_id(1), node_name="n1", is_adopted=False)
        await rig.made.write(Put(volume_key("shop", name), encode(pin)))
        with pytest.raises(FailedPrecondition, match="would start on old data"):
            await rig.client.end_takeover("shop", is_undo=True)


async def test_an_import_does_not_begin_beside_other_data():
    """Nor during the last one, or during a reboot."""
    async with two_nodes() as rig:
        await rig.start()
        with pytest.raises(FailedPrecondition, match="has not ended"):
            await rig.start()
        removed = replace(rig.snapshot, projects={}, takeovers={})
        with pytest.raises(FailedPrecondition, match="has left shop_data on n2"):
            writes.check_importable(removed, "shop", a_node(1))
        rebooting = replace(removed, reboot=SimpleNamespace(is_running=True))
        with pytest.raises(FailedPrecondition, match="being rebooted"):
            writes.check_importable(rebooting, "shop", a_node(2))


async def test_an_import_brings_back_the_data_that_has_left_the_cluster_with_its_node():
    """The server has joined again under a new id; its old replica no longer counts."""
    async with two_nodes() as rig:
        state = VolumeReplication(is_pooled=True, holders=(node_id(1),))
        left = VolumePin("shop", "shop_data", node_id(7), 1.0, True, node_name="n2")
        await rig.made.write(
            Put(volume_key("shop", "shop_data"), encode(replace(left, replication=state)))
        )
        await rig.start()
        pin = rig.snapshot.volume_pins[VolumeKey("shop", "shop_data")]
        assert (pin.node_id, pin.generation, pin.replication) == (node_id(2), 2, None)
        assert not pin.stale_copies


async def test_a_node_that_does_not_report_neither_completes_an_import_nor_its_return():
    """Its last reports may be outdated, and its tasks may still run."""
    async with two_nodes() as rig:
        await rig.start()
        await rig.change(phase=TakeoverPhase.STARTING)
        rig.made.observed = replace(rig.made.observed, nodes={})
        await rig.run_tasks(running(DB, health=Health.HEALTHY), running(WEB))
        await rig.begin_term()
        await rig.wait(TakeoverPhase.STARTING, has_problem=True)
        await rig.client.end_takeover("shop", is_undo=True)
        await rig.wait(TakeoverPhase.RETURNING, has_problem=True)
        await rig.term.aclose()
        assert progress.may_have_tasks(rig.made.first.app.states.current(), "shop")
        await rig.made.assign({2: []})
        rig.made.lead(planned_revision=1)  # a plan from before the undo may still assign tasks
        assert progress.may_have_tasks(rig.made.first.app.states.current(), "shop")
        assert ComposeAction.RESUME not in rig.actions


async def test_an_import_whose_services_never_serve_returns_to_compose():
    """After the user's timeout."""
    async with two_nodes() as rig:
        await rig.start(timeout_s=0.01)
        await rig.begin_term()
        assert "does not serve after" in (await rig.wait(TakeoverPhase.RETURNED)).failure


async def test_a_second_import_remembers_the_restart_policies_that_the_first_switched_off():
    """After `dray down`, a user has started Compose's containers by hand."""
    async with two_nodes() as rig:
        await rig.start()
        first = replace(rig.snapshot.takeovers["shop"], phase=TakeoverPhase.DONE)
        containers = tuple(replace(c, restart_policy="no") for c in first.containers)
        second = replace(first, phase=TakeoverPhase.STOPPING, containers=containers)
        removed = replace(rig.snapshot, projects={}, services={}, takeovers={"shop": first})
        wanted = ApplyRequest(await asyncio.to_thread(load_project, FILE))
        draft = writes.begin_takeover(second, removed, wanted, CALL)
        assert draft.snapshot_after.takeovers["shop"].containers == first.containers
        assert REBOOT_KEY in [compare.key for compare in draft.compares]


async def test_an_outdated_step_does_not_overwrite_an_undo():
    """Tasks would start while Compose's containers do."""
    async with two_nodes() as rig:
        await rig.start()
        stopping = rig.snapshot.takeovers["shop"]
        starting = replace(stopping, phase=TakeoverPhase.STARTING)
        draft = writes.store_takeover(rig.snapshot, starting)
        assert takeover_key("shop") in [compare.key for compare in draft.compares]
        await rig.change(phase=TakeoverPhase.RETURNING)
        await loop.TakeoverLoop(rig.made.first.app, FENCE)._store(stopping, starting)
        assert rig.snapshot.takeovers["shop"].phase is TakeoverPhase.RETURNING


async def test_the_plan_names_the_files_that_stay_in_composes_containers():
    """A node that sends no list has not said "none"."""
    async with two_nodes() as rig:
        db, web = rig.containers
        setup = replace(web.setup, changed_files=ChangedFiles(("/app/.key",), 1))
        rig.containers = (
            replace(db, setup=replace(db.setup, changed_files=None)),
            replace(web, setup=setup),
        )
        warnings = "\n".join((await rig.start(write=Write(dry_run=True))).header.warnings)
        assert "shop-web-1 leaves behind 1 changed file outside the mounts: /app/.key" in warnings
        assert "it is unknown whether replacing shop-db-1 leaves behind files" in warnings
