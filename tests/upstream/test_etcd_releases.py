"""Managed etcd is upgraded, backed up and restored with the real etcd 3.4, 3.5 and 3.6."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import yaml

from dray.addresses import parse_service_url
from dray.errors import DrayError, ResourceExhausted
from dray.host.store import generation
from dray.host.store.backup import write_backup
from dray.host.store.certificate import issue_etcd_certificate, read_etcd_ca
from dray.host.store.database import repair_member_list
from dray.host.store.generation import rebuild_as_single_member
from dray.host.store.members import add_etcd_learner, remove_member, update_member_peer_url
from dray.host.store.restore import restore_backup
from dray.host.store.settings import peer_url
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.interface import Put, Txn
from tests.integration.store.etcd_cluster import (
    asked,
    check_pages,
    content,
    join,
    make_cluster,
    members_of,
    write,
)
from tests.integration.store.etcd_host import NOW_S, StoreMachine, machines
from tests.lab import releases, upstream
from tests.lab.wait import wait_for

PASSPHRASE = "correct horse"


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    """Return a directory for each etcd release, with the server and none of its tools."""
    programs = {
        "3.4": releases.root_of("bookworm") / "usr/bin/etcd",
        "3.5": releases.root_of("trixie") / "usr/bin/etcd",
        "3.5.37": upstream.build("etcd-3.5") / "etcd",
        "3.6": upstream.build("etcd-3.6") / "etcd",
    }
    directories = {version: tmp_path_factory.mktemp("etcd") for version in programs}
    for version, program in programs.items():
        (directories[version] / "etcd").symlink_to(program)
    return directories


@pytest.fixture(scope="module", params=["etcd-3.5", "etcd-3.6"])
def current_etcd(request: pytest.FixtureRequest) -> Path:
    """Return a directory with the server and `etcdutl` of a release after 3.5.26."""
    return upstream.build(request.param)


def create_cluster(managers: Sequence[StoreMachine], directory: Path) -> None:
    """Start the first manager, let the others join, and store a cluster."""
    first, *others = managers
    for manager in managers:
        manager.etcd_directory = directory
    first.configure()
    first.start()
    wait_for(partial(write, first, "/first"), "the first etcd accepts writes")
    make_cluster(first)
    for manager in others:
        join(first, manager)
    wait_until_writable(managers)


def wait_until_writable(managers: Sequence[StoreMachine]) -> None:
    """Wait until each member accepts a write; fail with the log of one that exits."""

    def is_writable(manager: StoreMachine) -> bool:
        assert manager.is_running, manager.log.read_text()[-1_500:]
        return write(manager, "/probe")

    for manager in managers:
        wait_for(partial(is_writable, manager), f"{manager.name} accepts writes")


def restart(managers: Sequence[StoreMachine], directory: Path) -> None:
    """Kill these members, and start them as dray does with another etcd."""
    for manager in managers:
        manager.kill()
    for manager in managers:
        manager.etcd_directory = directory
        manager.start(as_daemon=True)
    wait_until_writable(managers)


def assert_all_vote(managers: Sequence[StoreMachine]) -> None:
    """Check that each member lists exactly these, as voters with their names and addresses."""
    expected = {m.name: ((peer_url(m.address),), (m.url,), False) for m in managers}
    for manager in managers:
        assert write(manager, "/probe")  # 3.4 lists members without catching up first
        listed = members_of(manager)
        assert {
            name: (member.peer_urls, member.client_urls, member.is_learner)
            for name, member in listed.items()
        } == expected


def read_kept_keys(manager: StoreMachine) -> list[dict[str, object]]:
    """Return all keys that the probes do not write, with their values and revisions."""
    return [item for item in content(manager) if item["key"] != "L3Byb2Jl"]  # /probe


@pytest.mark.parametrize("count", [3, 5])
@pytest.mark.parametrize("is_rolling", [True, False], ids=["one at a time", "all at once"])
def test_upgrade_to_3_6_keeps_quorum_and_data(
    tmp_path: Path, etcd: dict[str, Path], count: int, *, is_rolling: bool
) -> None:
    """Debian 13's etcd records every member that joined as a learner without a name."""
    with machines(tmp_path, count) as managers:
        create_cluster(managers, etcd["3.5"])
        before = read_kept_keys(managers[0])
        for group in [[manager] for manager in managers] if is_rolling else [managers]:
            restart(group, etcd["3.6"])
            wait_until_writable(managers)
            assert_all_vote(managers)
        assert all(read_kept_keys(manager) == before for manager in managers)

        repairs = managers[0].log.read_text().count("corrected")
        restart(managers[:1], etcd["3.6"])
        assert managers[0].log.read_text().count("corrected") == repairs == 1


def test_members_that_exit_on_3_6_with_too_many_learners_are_repaired_at_restart(
    tmp_path: Path, etcd: dict[str, Path]
) -> None:
    """All members have exited with 3.6 already, as they do when an older dray starts them."""
    with machines(tmp_path, 3) as managers:
        create_cluster(managers, etcd["3.5"])
        before = read_kept_keys(managers[0])
        for manager in managers:
            stop_after_commit(manager)
        for manager in managers:
            manager.etcd_directory = etcd["3.6"]
            manager.start()
            wait_for(lambda manager=manager: not manager.is_running, "etcd exits")
            assert "too many learner members" in manager.log.read_text()
        restart(managers, etcd["3.6"])
        assert_all_vote(managers)
        assert all(read_kept_keys(manager) == before for manager in managers)


def stop_after_commit(manager: StoreMachine) -> None:
    """Kill a member once its database file has all that it has applied."""
    asked(manager, "defrag")
    manager.kill()


@pytest.mark.parametrize("snapshot_count", [10_000, 3], ids=["from the log", "from a snapshot"])
def test_upgrade_keeps_address_changes_removals_and_learners(
    tmp_path: Path, etcd: dict[str, Path], snapshot_count: int
) -> None:
    """Debian 13's etcd does not record a new address either. Rejected changes stay rejected."""
    with machines(tmp_path, 5) as (first, second, third, moved, learner):
        create_cluster([first, second, third], etcd["3.5"])
        if snapshot_count == 3:
            options = yaml.safe_load(first.layout.etcd_settings_file.read_text())
            options["snapshot-count"] = snapshot_count
            first.layout.etcd_settings_file.write_text(yaml.safe_dump(options))
            first.kill()
            first.start()
            wait_until_writable([first])
        assert remove_member(first.url, first.tls, third.name)
        update_member_peer_url(first.url, first.tls, second.name, moved.address)
        second.kill()
        second.address = moved.address
        issue_etcd_certificate(second.layout, read_etcd_ca(second.layout), second.address, NOW_S)
        second.configure()
        second.start()
        wait_until_writable([first, second])
        with pytest.raises(DrayError, match="Peer URLs already exists"):
            update_member_peer_url(first.url, first.tls, first.name, second.address)
        add_etcd_learner(first.url, first.tls, learner.name, learner.address)
        with pytest.raises(DrayError, match="another member is joining"):
            add_etcd_learner(first.url, first.tls, third.name, third.address, wait_s=0.0)
        before = members_of(first)
        assert before[""].is_learner

        restart([first, second], etcd["3.6"])
        assert members_of(first) == members_of(second) == before


def test_upgrade_drops_the_members_from_before_a_restore(
    tmp_path: Path, etcd: dict[str, Path]
) -> None:
    """Earlier releases of dray restored with etcdctl, which in 3.4 leaves them in the database."""
    with machines(tmp_path, 2) as (first, second):
        create_cluster([first, second], etcd["3.4"])
        asked(first, "snapshot", "save", str(tmp_path / "snapshot"))
        first.kill()
        second.kill()
        shutil.rmtree(first.layout.etcd_data_directory)
        url = peer_url(first.address)
        command = [
            *(releases.root_of("bookworm") / "usr/bin/etcdctl", "snapshot", "restore"),
            *(tmp_path / "snapshot", f"--data-dir={first.layout.etcd_data_directory}"),
            *("--name=n1", f"--initial-cluster=n1={url}", f"--initial-advertise-peer-urls={url}"),
            "--initial-cluster-token=restored",
        ]
        subprocess.run(command, check=True, capture_output=True, timeout=60)
        for version in ("3.4", "3.5", "3.6"):
            restart([first], etcd[version])
            assert_all_vote([first])
            stop_after_commit(first)


@pytest.mark.parametrize(
    ("saved_with", "restored_with"),
    [("3.4", "3.4"), ("3.5", "3.5"), ("3.6", "3.6"), ("3.4", "3.6"), ("3.6", "3.5")],
)
def test_a_restore_keeps_key_revisions_and_lets_a_new_manager_join(
    tmp_path: Path,
    etcd: dict[str, Path],
    monkeypatch: pytest.MonkeyPatch,
    saved_with: str,
    restored_with: str,
) -> None:
    """Keys keep their revisions, and a manager that joins afterwards gets them all."""
    with machines(tmp_path, 3) as (first, second, third):
        first.layout.secrets_key_file.write_bytes(b"k" * 32)
        create_cluster([first, second], etcd[saved_with])
        saved = asked(first, "get", "/first", "--write-out=fields").splitlines()[4:]
        write_backup(tmp_path / "backup", PASSPHRASE, first.layout, NOW_S, urls=first.url)
        first.kill()
        second.kill()
        assert "deprecated" not in first.log.read_text().lower()

        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(etcd[restored_with]))
            result = restore_backup(
                tmp_path / "backup",
                PASSPHRASE,
                first.layout,
                name=first.name,
                address=first.address,
                now_unix_s=NOW_S,
            )
        assert result.generation == 2
        first.configure()
        restart([first], etcd[restored_with])
        third.etcd_directory = etcd[restored_with]
        join(first, third)
        wait_until_writable([first, third])
        assert_all_vote([first, third])
        assert read_kept_keys(third) == read_kept_keys(first)
        assert asked(third, "get", "/first", "--write-out=fields").splitlines()[4:] == saved


@pytest.mark.parametrize("version", ["3.4", "3.5", "3.6"])
def test_space_is_reclaimed_on_all_members(
    tmp_path: Path, etcd: dict[str, Path], monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    """One attempt shrinks each database and ends the alarm, whichever member raised it."""
    quota_bytes, value = 4 * 1024**2, b"v" * 500_000
    monkeypatch.setattr("dray.host.store.settings.BACKEND_QUOTA_BYTES", quota_bytes)

    async def fill(store: EtcdStore) -> None:
        for _ in range(200):
            await store.commit(Txn((), (Put("/large", value),)))

    async def fill_and_reclaim(store_of: Callable[[], EtcdStore]) -> None:
        store = store_of()
        try:
            assert not await store.is_out_of_space()
            with pytest.raises(ResourceExhausted):
                await fill(store)
            assert await store.is_out_of_space()
            await store.reclaim_space()
            assert not await store.is_out_of_space()
            assert all(m.size_bytes < quota_bytes / 2 for m in (await store.status()).members)
            item = (await store.get("/large")).item
            assert item is not None
            assert item.value == value
        finally:
            await store.close()

    with machines(tmp_path, 2) as managers:
        create_cluster(managers, etcd[version])
        addresses = [parse_service_url(manager.url).address for manager in managers]
        asyncio.run(fill_and_reclaim(partial(EtcdStore, addresses, managers[0].tls)))
        wait_until_writable(managers)


def test_repair_member_list_still_finds_a_wrong_record_after_etcd_3_5_37_ran(
    tmp_path: Path, etcd: dict[str, Path]
) -> None:
    """This is why dray compares the member lists before it starts any release."""
    with machines(tmp_path, 2) as (first, second):
        create_cluster([first, second], etcd["3.5"])
        for manager in (second, first):
            stop_after_commit(manager)
            manager.etcd_directory = etcd["3.5.37"]
            manager.start(as_daemon=manager is second)
            wait_until_writable([first, second])
        stop_after_commit(first)
        assert repair_member_list(first.layout.etcd_data_directory) == [second.name]
        assert check_pages(first.layout.etcd_data_directory) == ""


@pytest.mark.parametrize("source", ["backup", "member", "member with an alarm"])
def test_current_releases_recover_with_etcdutl(
    tmp_path: Path, current_etcd: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    """Their database is edited only to clear an alarm, and their member list never."""
    has_alarm = source == "member with an alarm"
    editor = mock.Mock(wraps=generation.detach_from_cluster)
    monkeypatch.setattr(generation, "detach_from_cluster", editor)
    with machines(tmp_path, 3) as (first, second, third):
        first.layout.secrets_key_file.write_bytes(b"k" * 32)
        with monkeypatch.context() as patch:
            patch.setattr("dray.host.store.settings.BACKEND_QUOTA_BYTES", 1024**2)
            create_cluster([first, second], current_etcd)
        saved = asked(first, "get", "/first", "--write-out=fields").splitlines()
        write_backup(tmp_path / "backup", PASSPHRASE, first.layout, NOW_S, urls=first.url)
        while has_alarm and not asked(first, "alarm", "list"):
            with contextlib.suppress(AssertionError):
                asked(first, "put", "/large", "v" * 100_000)
        stop_after_commit(first)
        second.kill()
        assert repair_member_list(first.layout.etcd_data_directory) == []

        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(current_etcd))
            member = {"layout": first.layout, "name": first.name, "address": first.address}
            if source == "backup":
                restore_backup(tmp_path / "backup", PASSPHRASE, **member, now_unix_s=NOW_S)
            else:
                assert rebuild_as_single_member(**member) == 2
        assert editor.called == has_alarm
        assert not list(first.layout.manager_directory.glob("*.db"))
        first.configure()
        restart([first], current_etcd)
        third.etcd_directory = current_etcd
        join(first, third)
        wait_until_writable([first, third])
        assert_all_vote([first, third])
        assert read_kept_keys(third) == read_kept_keys(first)
        restored = asked(third, "get", "/first", "--write-out=fields").splitlines()
        assert restored[0] != saved[0], "the cluster has a new id"
        assert restored[4:] == saved[4:]
        assert "dray: c" not in first.log.read_text()  # "corrected …" or "cannot check …"
