"""What a node daemon reports about the upgrade step that it finds at its start."""

from __future__ import annotations

import asyncio
import hashlib
import shutil
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dray.clock import SystemClock
from dray.cluster.relay_messages import BundleArchive
from dray.cluster.upgrades import UpgradeOrder, UpgradeReport, UpgradeStep
from dray.daemon.log import get_logger
from dray.errors import InvalidRequest, NotFound, ResourceExhausted
from dray.host.layout import HostLayout
from dray.host.upgrade import staging
from dray.machine.upgrade_job import UpgradeJob
from dray.node.features.upgrades import feature
from dray.node.features.upgrades.feature import NodeUpgrader
from tests.support.image_archives import stream

SWITCH = UpgradeOrder("1", UpgradeStep.SWITCH, "0.2.0")


@pytest.fixture
def job(tmp_path, monkeypatch):
    """Return a job that starts no process."""
    monkeypatch.setattr(UpgradeJob, "_launch", lambda *_: None)
    return UpgradeJob(tmp_path)


def read_report_at_rest(job):
    """Start a daemon, let a running step end, and return the daemon's report of that."""

    async def run():
        data_dir, reports = job.directory.with_name("node"), asyncio.Queue()
        upgrader = NodeUpgrader(job, data_dir, SystemClock(), get_logger("node"))
        async with asyncio.TaskGroup() as group:
            runner = group.create_task(upgrader.run(lambda: True, tuple))
            sender = group.create_task(upgrader.send_reports(reports.put))
            while (report := await reports.get()).is_running:
                await asyncio.to_thread(job.finish, report.order)
            runner.cancel()
            sender.cancel()
        return report

    return asyncio.run(run())


def test_only_a_restart_of_the_daemon_after_its_switch_is_reported(job):
    """Neither the trial start nor a reboot is a sign of a broken release."""
    job.start(SWITCH)
    assert not read_report_at_rest(job).has_restarted
    assert read_report_at_rest(job).has_restarted
    shutil.rmtree(job.run_directory)
    assert not read_report_at_rest(job).has_restarted


@pytest.mark.parametrize(
    "outcome", [Mock(status=0, text=""), Mock(status=1, text="no"), TimeoutError()]
)
def test_incomplete_units_are_completed_at_a_start_or_after_its_trial(job, monkeypatch, outcome):
    """The daemon goes on whatever the outcome."""
    monkeypatch.setattr(feature, "run_process", run := AsyncMock(side_effect=[outcome] * 2))
    read_report_at_rest(job)
    (job.root / "run/systemd/system").mkdir(parents=True)
    (job.root / "etc/systemd/system").mkdir(parents=True)
    (job.root / "etc/systemd/system/dray-node.service").touch()
    job.start(SWITCH)
    read_report_at_rest(job)
    assert run.call_count == 1  # not during the trial too
    read_report_at_rest(job)
    assert run.call_count == 2
    assert run.call_args.args[0][-2:] == ("dray.cli.machine.packaged", "complete")


@pytest.mark.parametrize("step", [UpgradeStep.STAGE, UpgradeStep.SWITCH])
def test_a_reboot_discards_an_interrupted_staging_but_not_a_switch(job, step):
    """The leader then orders it again; an interrupted switch may be the release's fault."""
    staging = job.root / "opt/dray/.staging"
    (staging / "bin").mkdir(parents=True)
    staging.with_name(".lock").touch()
    job.start(UpgradeOrder("1", step, "0.2.0"))
    job.archive.touch()
    job.discard_interrupted_staging()
    assert job.poll().is_running
    shutil.rmtree(job.run_directory)
    report = read_report_at_rest(job)
    remains = {bool(report.order), bool(report.problem), staging.exists(), job.archive.exists()}
    assert remains == {step is UpgradeStep.SWITCH}


async def test_a_received_bundle_is_served_and_staged_only_intact(job, monkeypatch):
    """The job downloads it if the daemon's copy was damaged since; a switch removes it."""
    content, downloads = b"a bundle", []
    file = BundleArchive(hashlib.sha256(content).hexdigest(), len(content))
    order = UpgradeOrder("1", UpgradeStep.STAGE, "0.2.0", file.sha256, file.size_bytes)
    upgrader = NodeUpgrader(job, job.directory.with_name("node"), SystemClock(), get_logger("node"))
    for announced in (file, replace(file, sha256="../report"), replace(file, size_bytes=2**31)):
        with pytest.raises(InvalidRequest, match="SHA-256"):
            await upgrader.store_bundle(announced, stream(content.upper()))
    with pytest.raises(NotFound):
        await anext(upgrader.read_bundle(file))
    await upgrader.store_bundle(file, stream(content))
    assert [chunk async for chunk in upgrader.read_bundle(file)] == [content]

    async def download(*_):
        downloads.append(1)
        raise ResourceExhausted("not in this test")

    def read_manifest(archive):
        raise InvalidRequest(archive.read_bytes().decode())

    monkeypatch.setattr(staging, "_download", download)
    monkeypatch.setattr(staging, "read_manifest", read_manifest)
    monkeypatch.setattr(staging.releases, "prune_releases", lambda *_: None)
    with pytest.raises(InvalidRequest, match="a bundle"):
        await staging.stage_release(HostLayout(job.root), order, ())
    await asyncio.to_thread((job.bundles_directory / file.sha256).write_bytes, b"damaged!")
    with pytest.raises(ResourceExhausted):
        await staging.stage_release(HostLayout(job.root), order, ())
    assert downloads == [1]
    await upgrader._start(replace(order, step=UpgradeStep.SWITCH), UpgradeReport(), ())
    with pytest.raises(NotFound):
        await anext(upgrader.read_bundle(file))
