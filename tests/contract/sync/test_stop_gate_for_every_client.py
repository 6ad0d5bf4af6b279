"""Each condition of the stop gate holds, whichever client has asked for the update."""

import asyncio
import json
import socket
from dataclasses import replace

import pytest

from dray.cli.dashboard.apply_changes import apply_change
from dray.cli.dashboard.core.changes import RevertService
from dray.model import Availability, Health
from dray.scheduler.planning.reason_text import describe
from dray.scheduler.planning.reconcile.node_checks import ImageCheck, ImageNeed
from dray.scheduler.planning.round.events import pending_reasons_and_events, task_action_events
from dray.scheduler.planning.round.node_columns import ClusterViewBuilder
from dray.scheduler.planning.round.plan import plan_round
from tests.contract.client.commands import run
from tests.contract.client.rig import running, with_nodes
from tests.contract.docker_api.http_calls import call_api
from tests.contract.docker_api.in_process_server import serving
from tests.contract.sync.rig import compose, sync_rig
from tests.support.builders import EPOCH, CountingIds, a_key, a_slot, a_task, node_id
from tests.support.fakes.recording_engine import EngineDouble

pytestmark = pytest.mark.usefixtures("loader_in_thread")
WEB = a_key("web")
TASKS = [a_task(number, a_slot(number), revision=2) for number in (1, 2)]


def build_files(version):
    """Return a service of which one replica of two may be down."""
    return compose(version, deploy={"replicas": 2}, **{"x-dray": {"unavailable_max": 1}})


async def use_cli(rig, directory):
    """Run `dray up`."""
    file = directory / "compose.yaml"
    await asyncio.to_thread(file.write_text, build_files(2)["compose.yaml"])
    assert await run(rig.made, directory, "up", "-d", "-f", str(file), "-p", "shop") == 0


async def use_docker_api(rig, directory):
    """Send what `docker service update --image` does."""
    engine, hosts = EngineDouble(directory / "engine.sock"), [rig.made.first.address]
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(directory / "docker.sock"))
        listener.listen()
        async with serving(listener, engine, hosts) as path:
            spec = (await call_api(path, "GET", "/services/shop_web"))[1]["Spec"]
            spec = json.loads(json.dumps(spec).replace("app:1", "app:2"))
            status, _ = await call_api(path, "POST", "/services/shop_web/update?version=2", spec)
            assert status == 200


DOORS = {
    "CLI": use_cli,
    "Docker API": use_docker_api,
    "library": lambda rig, _: rig.client.apply_compose(build_files(2), project="shop"),
    "git sync": lambda rig, _: rig.add(build_files(2)),
    "dashboard": lambda rig, _: apply_change(RevertService(WEB, 1), rig.client),
}


def lack_image(snapshot, observed):
    """Let the node still pull."""
    return snapshot, replace(observed, node_checks={})


def lack_port(snapshot, observed):
    """Let another program hold a port; waiting cannot help, so the update is rolled back."""
    refusal = ImageCheck("cannot publish: port 80 is in use", is_final=True)
    return snapshot, replace(observed, node_checks=dict.fromkeys(observed.node_checks, refusal))


def lack_node(snapshot, observed):
    """Let the node take no new task."""
    node = replace(snapshot.nodes[node_id(1)], availability=Availability.PAUSE)
    return replace(snapshot, nodes={node.node_id: node}), observed


def lack_replica(snapshot, observed):
    """Lose contact with the other replica."""
    return snapshot, replace(observed, attempts={TASKS[0].task_id: running(TASKS[0])})


def break_replicas(snapshot, observed):
    """Let both replicas fail their checks."""
    attempts = {task.task_id: running(task, health=Health.UNHEALTHY) for task in TASKS}
    return snapshot, replace(observed, attempts=attempts)


STOP = "shop/web.1 stops on n1: new revision"
CONDITIONS = (
    (lack_image, "n1 is pulling the image", []),
    (lack_port, "", []),
    (lack_node, "n1", []),
    (lack_replica, "web.2 must serve first", []),
    (break_replicas, "", [STOP]),
    (lambda *state: state, "", [STOP]),
)


def plan(snapshot, observed):
    """Return what web.1 waits for and the events, in the round after the rollout has begun."""
    for _ in range(2):
        planned = plan_round(
            snapshot, observed, ClusterViewBuilder(), epoch=EPOCH, now_unix_s=9.0, ids=CountingIds()
        )
        (begun,) = planned.plan.verdicts or (None,)
        snapshot = replace(snapshot, rollouts={WEB: begun.verdict}) if begun else snapshot
    waits, _ = pending_reasons_and_events(planned, {})
    events = task_action_events(planned, planned.steps)
    wait = waits.get(a_slot(1))
    return describe(wait) if wait else "", [event.message for event in events]


@pytest.mark.slow
@pytest.mark.parametrize("door", DOORS)
async def test_preconditions_for_stopping_old_tasks_apply_to_updates_from_every_client(
    door, remote, tmp_path
):
    """A wait has a reason, a stop has an event, and a repair passes."""
    async with sync_rig(remote, has_users=False) as rig:
        made = rig.made
        await with_nodes(made, 1)
        for version in (2, 1):
            await rig.client.apply_compose(build_files(version), project="shop")
        await made.assign({1: TASKS})
        made.report(*map(running, TASKS))
        made.lead()
        await DOORS[door](rig, tmp_path)
        await made.write()
        assert rig.images == {"web": "app:2"}
        has_image = {ImageNeed(WEB, 3, node_id(1)): ImageCheck()}
        state = rig.snapshot, replace(made.observed, node_checks=has_image)
    for change, wait, events in CONDITIONS:
        reason, messages = plan(*change(*state))
        assert (wait in reason, bool(reason), messages) == (True, bool(wait), events), reason
    is_from_file = door != "Docker API"
    assert state[0].services[WEB].spec.update.prefers_rollback is is_from_file
