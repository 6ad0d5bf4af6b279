"""A switch keeps a release only if its daemons become ready, and leaves nothing durable before."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

import pytest

from dray.cluster.upgrades import UpgradeOrder, UpgradeStep
from dray.errors import DrayError, FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.store.program import read_recorded_etcd_minor, record_etcd_minor
from dray.host.upgrade.core import STABLE_S, TrialSample
from dray.host.upgrade.etcd import upgrade_etcd
from dray.host.upgrade.switch import StepFailed, SystemdTrials, TrialPlan, switch_daemons
from dray.machine.upgrade_job import INTERRUPTED_PROBLEM, UpgradeJob

PYTHON = Path("/opt/dray/0.2.0/bin/python")
NEVER = float("inf")
ORDER = UpgradeOrder("1", UpgradeStep.SWITCH, "0.2.0")


class _FakeClock:
    """Time passes only while the caller sleeps."""

    now_s = 0.0

    def monotonic_s(self):
        return self.now_s

    async def sleep(self, duration_s):
        self.now_s += duration_s


class _FakeHost(_FakeClock):
    """Daemons that get ready, hang and exit so many seconds after their start."""

    def __init__(self, *, is_busy=False, is_disk_full=False, **scripts):
        self.scripts, self.is_busy, self.is_disk_full = scripts, is_busy, is_disk_full
        self.running = dict.fromkeys(scripts, "old")
        self.started_s, self.current = {}, "old"

    async def switch(self, *, is_urgent=False):
        plans = [TrialPlan(name, 15.0, is_urgent) for name in self.scripts]
        await switch_daemons(plans, PYTHON, self, self, self)

    async def start(self, name, python):
        self.running[name], self.started_s[name] = "new", self.now_s
        return name  # as its process id

    async def read_log(self, name, pid):
        return f"log of {pid}"

    async def sample(self, name, pids):
        age_s, (ready_s, hang_s, _) = self.now_s - self.started_s[name], self.scripts[name]
        is_ready, idle_s = ready_s <= age_s < hang_s, 0.0 if self.is_busy else age_s
        return TrialSample(age_s, idle_s, await self.is_alive(name), is_ready, is_ready)

    async def is_alive(self, pid):
        return self.now_s - self.started_s[pid] < self.scripts[pid][2]

    async def kill(self, pid):
        self.running[pid] = "none"

    async def restart(self, name):
        self.running[name] = self.current

    async def activate(self):
        if self.is_disk_full:
            raise DrayError("disk full")
        self.current = "new"


@pytest.mark.parametrize(
    ("script", "is_urgent", "is_busy", "reason", "within_s"),
    [
        ((NEVER, NEVER, 1.0), False, False, "exited", 1.2),
        ((1.0, NEVER, 3.0), False, False, "exited", 3.2),
        ((NEVER, NEVER, NEVER), False, False, "not ready after 15 s", 15.2),
        ((NEVER, NEVER, NEVER), True, False, "was idle", 2.2),
        ((1.0, 3.0, NEVER), True, False, "was idle", 5.2),
        ((NEVER, NEVER, NEVER), True, True, "not ready after 15 s", 15.2),
    ],
)
async def test_a_daemon_that_exits_or_is_never_ready_fails_the_switch_promptly(
    script, is_urgent, is_busy, reason, within_s
):
    """A crash is noticed at once, and the next daemon is not touched."""
    host = _FakeHost(node=script, scheduler=(0.0, NEVER, NEVER), is_busy=is_busy)
    with pytest.raises(StepFailed, match=reason) as raised:
        await host.switch(is_urgent=is_urgent)
    assert raised.value.log_tail == "log of node"
    assert host.now_s <= within_s
    assert list(host.started_s) == ["node"]


async def test_an_urgent_switch_succeeds_on_a_slow_but_busy_host():
    """Only idle time counts against a short lease."""
    host = _FakeHost(node=(12.0, NEVER, NEVER), is_busy=True)
    await host.switch(is_urgent=True)
    assert host.current == "new"


async def test_daemons_run_the_current_release_after_random_switch_failures():
    """That is the new one only if each was ready for long enough."""
    rng, outcomes = random.Random(1), set()
    for _ in range(150):
        scripts = {
            name: [rng.uniform(0, 18), *(rng.choice((NEVER, rng.uniform(0, 40))) for _ in "hx")]
            for name in ("node", "scheduler")
        }
        host = _FakeHost(is_disk_full=rng.random() < 0.2, **scripts)
        try:
            await host.switch()
        except DrayError:
            assert host.current == "old"
        else:
            assert all(ready + STABLE_S <= min(ends) for ready, *ends in scripts.values())
        assert {*host.running.values()} == {host.current}
        outcomes.add(host.current)
    assert outcomes == {"old", "new"}


@pytest.fixture
def units(tmp_path):
    """Return the unit directory of a host with systemd and a node that pip has installed."""
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    directory = tmp_path / "etc/systemd/system"
    directory.mkdir(parents=True)
    text = "[Service]\nExecStart=/opt/dray/bin/python -P -m dray.cli node run\nRestart=always\n"
    (directory / "dray-node.service").write_text(text)
    return directory


async def test_the_trial_drop_in_exists_only_during_the_restart(tmp_path, units):
    """So its own restart after a crash runs the current release."""
    drop_in, seen = tmp_path / "run/systemd/system/dray-node.service.d/zz-trial.conf", []

    def read():
        return drop_in.read_text() if drop_in.exists() else ""

    async def call(*words):
        seen.append((words[1 + (words[1] == "--quiet")], await asyncio.to_thread(read)))
        return 0, "42"

    assert await SystemdTrials(HostLayout(tmp_path), call).start("node", PYTHON) == 42
    text = f"[Service]\nExecStart=\nExecStart={PYTHON} -P -m dray.cli node run\n"
    assert seen == [
        ("daemon-reload", text),
        ("restart", text),
        ("show", text),
        ("daemon-reload", ""),
    ]


@pytest.fixture(params=["dray-node.service", "dray-node.service.d/override.conf"])
def foreign_command(units, request):
    """Replace the unit's command."""
    (units / request.param).parent.mkdir(exist_ok=True)
    (units / request.param).write_text("[Service]\nExecStart=/usr/local/bin/mine\n")


@pytest.mark.usefixtures("foreign_command")
async def test_a_unit_with_a_custom_command_is_refused(tmp_path):
    """It would keep starting another installation."""
    with pytest.raises(FailedPrecondition, match="by hand"):
        await SystemdTrials(HostLayout(tmp_path)).check("node")


def test_an_upgrade_job_that_lost_its_lock_is_reported_as_interrupted(tmp_path, monkeypatch):
    """A job runs while it starts or holds its lock."""
    monkeypatch.setattr(UpgradeJob, "_launch", lambda *_: None)
    job = UpgradeJob(tmp_path)
    job.start(ORDER)
    with pytest.raises(FailedPrecondition, match="another upgrade step"):
        job.start(ORDER)
    (job.run_directory / "started").write_text("-1000")
    lock = job.lock()
    assert job.poll().is_running
    os.close(lock)
    assert (job.poll().order, job.poll().problem) == (ORDER, INTERRUPTED_PROBLEM)


class _FakeEtcd(_FakeClock):
    """A member of which only some minor versions start."""

    def __init__(self, layout, cluster_version, working):
        self.layout, self.cluster_version, self.working = layout, cluster_version, working
        self.restarts = 0

    async def is_healthy(self):
        return await asyncio.to_thread(read_recorded_etcd_minor, self.layout) in self.working

    async def read_version(self, field):
        return {"etcdserver": "3.6.9", "etcdcluster": self.cluster_version}[field]

    async def restart(self, name):
        self.restarts += 1

    async def describe_failure(self, name):
        return "panic" if self.restarts == 1 and "3.6" not in self.working else ""


@pytest.mark.parametrize(
    ("cluster_version", "working", "problem", "minor"),
    [
        ("3.5.0", ("3.5", "3.6"), "", "3.6"),
        ("3.5.0", ("3.5",), "so it went back", "3.5"),
        ("3.4.0", ("3.5", "3.6"), "cannot follow the cluster version 3.4.0", "3.5"),
    ],
)
def test_an_etcd_upgrade_records_the_new_version_or_keeps_the_old_on_failure(
    tmp_path, cluster_version, working, problem, minor
):
    """It also waits for the cluster version before a step."""
    layout = HostLayout(tmp_path)
    record_etcd_minor(layout, "3.5")
    etcd, message = _FakeEtcd(layout, cluster_version, working), ""
    try:
        asyncio.run(upgrade_etcd(layout, "3.6.9", etcd, etcd, etcd))
    except FailedPrecondition as error:
        message = error.message
    assert problem in message
    assert bool(problem) == bool(message)
    assert read_recorded_etcd_minor(layout) == minor
