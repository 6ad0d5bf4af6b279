"""A host whose etcd cannot join leaves the cluster as it was, and can try again."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from dray.errors import FailedPrecondition
from dray.host.steps import SetupSteps
from dray.host.store.joining import check_etcd_version, join_etcd
from dray.host.store.members import add_etcd_learner, has_etcd_data, remove_learner
from dray.host.store.settings import LOOPBACK, client_url
from tests.integration.store.etcd_cluster import found, members_of
from tests.integration.store.etcd_host import StoreMachine, machines
from tests.lab import releases


class EtcdService:
    """A `ServiceManager` for the etcd of one test machine."""

    def __init__(self, machine: StoreMachine) -> None:
        self._machine = machine

    async def start(self, _: str) -> None:
        """Start etcd, without the loopback address that all machines share."""

        def start() -> None:
            file = self._machine.layout.etcd_settings_file
            file.write_text(file.read_text().replace(f",{client_url(LOOPBACK)}", ""))
            self._machine.start()

        await asyncio.to_thread(start)

    async def stop(self, _: str) -> None:
        """Kill etcd."""
        await asyncio.to_thread(self._machine.kill)

    async def describe_failure(self, _: str) -> str:
        """Return etcd's log once it has exited."""
        machine = self._machine
        return await asyncio.to_thread(
            lambda: "" if machine.is_running else machine.log.read_text()
        )


def test_a_join_with_a_too_old_etcd_fails_and_leaves_no_learner(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The version check refuses it. Past that check, it exits and its learner is removed."""
    old, new = (releases.root_of(suite) / "usr/bin/etcd" for suite in ("bookworm", "trixie"))
    for name, program in {"old": old, "new": new}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "etcd").symlink_to(program)
    monkeypatch.setattr("dray.host.steps.DAEMON_DOWN_TIMEOUT_S", 0.0)
    monkeypatch.setattr("dray.host.store.joining.PROMOTE_ATTEMPT_S", 0.0)
    with machines(tmp_path, 2) as (first, second):
        first.etcd_directory, second.etcd_directory = tmp_path / "new", tmp_path / "old"
        found(first)
        steps, tls = SetupSteps(second.layout, EtcdService(second), pytest.fail), second.tls

        with monkeypatch.context() as patch:
            patch.setenv("PATH", f"{second.etcd_directory}:/bin")
            with pytest.raises(FailedPrecondition, match=r"etcd 3\.4\.\d+ on this host cannot"):
                asyncio.run(check_etcd_version(first.url, tls))
        with pytest.raises(FailedPrecondition, match="etcd is not running"):
            asyncio.run(join_etcd(steps, first.url, tls, second.name, second.address))
        assert members_of(first).keys() == {"n1"}
        assert not has_etcd_data(second.layout)
        assert not second.layout.etcd_settings_file.exists()

        second.etcd_directory = first.etcd_directory
        asyncio.run(join_etcd(steps, first.url, tls, second.name, second.address))
        assert [member.is_learner for member in members_of(first).values()] == [False, False]


def test_a_removed_learner_can_join_again_at_once(tmp_path: Path) -> None:
    """Of three attempts, two fall into one second, in which etcd would reuse the removed id."""
    with machines(tmp_path, 2) as (first, second):
        found(first)
        for _ in range(3):
            add_etcd_learner(first.url, second.tls, second.name, second.address, has_data=False)
            assert len(members_of(first)) == 2
            assert remove_learner(first.url, second.tls, second.address)
