"""Output that is quoted in reports and alerts shows no secret of its task."""

from __future__ import annotations

import hashlib
import os
from types import SimpleNamespace

import pytest

from dray.cluster.backup_jobs import BackupHook
from dray.errors import FailedPrecondition
from dray.model import (
    AttemptState,
    ContentKind,
    ContentRef,
    EnvVar,
    FileMount,
    Health,
    Hook,
    ProjectParts,
    RestartCondition,
    RestartPolicy,
)
from dray.node.agent.core.stop_gate import StopCause, decide_stop
from dray.node.agent.tasks.contents import Content
from dray.node.features.containers.feature import declare_containers
from dray.node.features.volumes.backups import save
from dray.node.runtime.core.exits import OUTPUT_LENGTH_MAX
from dray.node.runtime.interface import LogStream
from dray.views import LogQuery
from tests.support.clusters.node_agent import a_task, an_entry, task_id
from tests.support.fakes.engine import FakeProgram
from tests.unit.node.agent.agent_harness import FakeRig, lengthen_log_tail_timeout

LINE = b"login failed with hunter2 and s3cr3t file"
HIDDEN = b"login failed with (hidden) and (hidden)"
SECRET = b"s3cr3t file\n"
HOOK = Hook(("login", "hunter2"), environment=(EnvVar("PGPASSWORD", "of-the-hook"),))


@pytest.fixture
def rig(tmp_path):
    """A node on which `HOOK` fails, and prints all secrets."""
    made = FakeRig(tmp_path / "node")
    made.leader.contents["key"] = Content(SECRET)
    program = FakeProgram(exit_code=2, output=((LogStream.STDERR, LINE + b", of-the-hook"),))
    made.engine.programs = {HOOK.command: program}
    return made


async def assign(rig, **container):
    """Assign a task with a password and a secret."""
    ref = ContentRef(ContentKind.SECRET, "key", "k", hashlib.sha256(SECRET).digest(), len(SECRET))
    entry = an_entry(
        restart=RestartPolicy(RestartCondition.NONE),
        environment=(EnvVar("DB_PASSWORD", "hunter2"),),
        secrets=(FileMount("key", "/run/secrets/key", str(os.getuid()), str(os.getgid())),),
        **container,
    )
    await rig.assign(a_task(1), entries=(entry,), parts=ProjectParts("shop", contents=(ref,)))


async def start(rig, **container):
    """Run that task, and return its container's id."""
    await assign(rig, **container)
    return (await rig.reached(AttemptState.RUNNING)).container_id


async def read_logs(rig, *, hides_secrets):
    """Return the lines that the node sends to the leader."""
    sent = []

    async def send(message):
        sent.extend(line.line for line in message.lines)

    relay = SimpleNamespace(send=send, run_until_closed=lambda serving: serving)
    query = LogQuery("shop", hides_secrets=hides_secrets)
    node = SimpleNamespace(agent=rig.agent)
    await declare_containers(node).relays["logs"](node, relay, query)
    return sent


async def test_a_crash_is_reported_without_the_secrets_that_it_logged(rig, monkeypatch):
    """`dray logs` still shows what the program wrote."""
    lengthen_log_tail_timeout(monkeypatch)
    monkeypatch.setattr("dray.node.agent.agent.EXIT_REPORT_HOLD_S", 600.0)  # outlasts a slow write
    async with rig.daemon():
        container_id = await start(rig)
        rig.engine.write_log(container_id, LogStream.STDERR, LINE)
        rig.engine.end(container_id, 1)
        assert HIDDEN.decode() in (await rig.reached(AttemptState.FAILED)).reason
        assert await read_logs(rig, hides_secrets=True) == [HIDDEN]
        assert await read_logs(rig, hides_secrets=False) == [LINE]


async def test_lines_of_a_task_that_has_left_are_quoted_without_its_secrets(rig):
    """A rolled-back update is quoted from the archive, maybe by a later daemon."""
    async with rig.daemon():
        container_id = await start(rig)
        for line in (b"starting", LINE):
            rig.engine.write_log(container_id, LogStream.STDERR, line)
        await rig.assign()
        await rig.until(lambda: rig.report() is None, "the task's removal")
        assert not rig.agent.steps.secrets.get_values(task_id(1))
    async with rig.daemon():
        assert await read_logs(rig, hides_secrets=True) == [b"starting", HIDDEN]
        assert await read_logs(rig, hides_secrets=False) == [b"starting", LINE]


@pytest.mark.parametrize(
    "output",
    [
        LINE.decode(),
        "password=s3cr3t file",  # the pattern alone hides only the first word
        "s3cr3t file " + "x" * (OUTPUT_LENGTH_MAX - 8),  # shortened inside the secret
    ],
    ids=["plain", "assigned", "long"],
)
async def test_a_failed_health_check_is_reported_without_secrets(rig, output):
    """Also one that failed while no daemon ran."""

    async def check_reason():
        await rig.until(lambda: rig.report() and rig.report().health is Health.UNHEALTHY, "health")
        reason = rig.report().reason
        assert "den)" in reason
        assert not any(word in reason for word in ("hunter2", "s3cr3t", "file"))

    async with rig.daemon():
        container_id = await start(rig)
        rig.engine.fail_check(container_id, 1, output)
        await check_reason()
        rig.engine.set_health(container_id, Health.HEALTHY)
        await rig.until(lambda: rig.report().health is Health.HEALTHY, "the recovery")
    rig.engine.fail_check(container_id, 1, output)
    async with rig.daemon():
        await check_reason()


async def test_a_failed_post_start_hook_is_reported_without_secrets(rig):
    """Its command and its own variables may have some too."""
    async with rig.daemon():
        await assign(rig, post_start=(HOOK,))
        reason = (await rig.reached(AttemptState.FAILED)).reason
    assert f"`login …` failed with exit code 2: {HIDDEN.decode()}, (hidden)" in reason


async def test_a_failed_pre_stop_hook_is_reported_without_secrets(rig):
    """`up` prints it."""
    async with rig.daemon() as agent:
        await start(rig, pre_stop=(HOOK,))
        state = agent.tasks.states[task_id(1)]
        work, decision = agent.get_attempt_spec(state), decide_stop(StopCause.ORDERED)
        stopped = repr(await agent.steps.stop(work, state, decision))
    assert f"`login …` failed with exit code 2: {HIDDEN.decode()}, (hidden)" in stopped


async def test_a_failed_backup_hook_is_reported_without_secrets(rig):
    """Its error is stored, and goes into events and alerts."""
    async with rig.daemon() as agent:
        await start(rig)
        context = SimpleNamespace(agent=agent, runtime=rig.connect(), begin_step=lambda _: None)
        hook = BackupHook(task_id=task_id(1), hook=HOOK, timeout_s=60.0)
        with pytest.raises(FailedPrecondition) as caught:
            await save._run_hooks(context, "before", [hook])
    assert caught.value.message.endswith(f"{HIDDEN.decode()}, (hidden)")
