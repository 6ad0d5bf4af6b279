"""A cluster is saved into one file, and comes back from it on an empty machine."""

from __future__ import annotations

import asyncio
import stat
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from dray.addresses import parse_service_url
from dray.cli.app import main
from dray.errors import FailedPrecondition, InvalidRequest, Unavailable
from dray.host.layout import HostLayout
from dray.host.store.backup import write_backup
from dray.host.store.encryption import BackupSecret
from dray.host.store.restore import restore_backup
from dray.model import ClusterRecord
from dray.scheduler.setup.init import run_init
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import CLUSTER_KEY, LEADER_KEY, scheduler_key
from dray.scheduler.store.etcd import EtcdStore
from dray.scheduler.store.interface import Item, Put, Txn
from tests.integration.store.etcd_host import NOW_S, StoreMachine, machines
from tests.lab.wait import wait_for
from tests.support.builders import an_id

PASSPHRASE = "correct horse"
VALUE = b"\x00" * 700_000  # four make the snapshot longer than one sealed chunk


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[StoreMachine]:
    """Lend a manager whose etcd holds a cluster."""
    with machines(tmp_path, 1) as (machine,):
        machine.layout.secrets_key_file.write_bytes(b"k" * 32)
        machine.configure()
        machine.start()
        wait_for(lambda: _init(machine), "the cluster is made", ignore=(Unavailable,))
        yield machine


def _init(machine: StoreMachine) -> ClusterRecord:
    files = machine.layout.etcd_tls_files
    return run_init(
        urls=machine.url,
        files=(str(files.cert), str(files.key), str(files.ca)),
        login=("", ""),
        insecure=False,
        ranges=(None, None, None),
        is_restored=False,
    )


def _write(machine: StoreMachine, *keys: str) -> None:
    tls = machine.tls

    async def act() -> None:
        store = EtcdStore([parse_service_url(machine.url).address], tls)
        try:
            for key in keys:
                await store.commit(Txn((), (Put(key, VALUE),)))
        finally:
            await store.close()

    asyncio.run(act())


def _read(machine: StoreMachine, key: str) -> Item | None:
    tls = machine.tls

    async def act() -> Item | None:
        store = EtcdStore([parse_service_url(machine.url).address], tls)
        try:
            return (await store.get(key)).item
        finally:
            await store.close()

    return asyncio.run(act())


@pytest.mark.parametrize("secret", [PASSPHRASE, {7: b"k" * 32}], ids=["passphrase", "key"])
def test_a_restore_brings_back_the_backups_data_and_increments_the_generation(
    manager: StoreMachine, tmp_path: Path, secret: BackupSecret
) -> None:
    """Keys and data are those of the backup, the generation is the next, and old data are kept."""
    schedulers = (LEADER_KEY, scheduler_key(an_id(1)))
    _write(manager, "/a", "/b", "/c", "/d", *schedulers)
    manager.layout.backup_directory.mkdir()
    file = manager.layout.backup_directory / "cluster.backup"
    write_backup(file, secret, manager.layout, NOW_S, urls=manager.url)
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    _write(manager, "/later")
    old = manager.layout.etcd_ca_key_file.read_bytes()
    bring_back = partial(
        restore_backup,
        file,
        secret,
        manager.layout,
        name="n1",
        address=manager.address,
        now_unix_s=NOW_S,
    )
    with pytest.raises(FailedPrecondition, match="etcd is running on this host"):
        bring_back()
    manager.kill()
    manager.layout.secrets_key_file.unlink()
    disk = tmp_path / "disk"
    manager.layout.manager_directory.rename(disk)
    manager.layout.manager_directory.symlink_to(disk)

    restored = bring_back()
    assert (restored.backup_created_unix_s, restored.generation) == (NOW_S, 2)
    assert restored.previous_data_directory is not None
    assert (restored.previous_data_directory / "etcd/member").is_dir()
    assert manager.layout.manager_directory.readlink() == disk, (
        "it stays on the disk that it was on"
    )
    assert manager.layout.secrets_key_file.read_bytes() == b"k" * 32
    assert manager.layout.etcd_ca_key_file.read_bytes() == old
    kept = {"secrets.key", "store-ca.pem", "store-ca.key", "store.pem", "store.key", "etcd"}
    assert {path.name for path in manager.layout.manager_directory.iterdir()} == {*kept, "backups"}
    assert file.exists(), "another backup may be wanted next"

    manager.configure()
    manager.start()
    item = wait_for(lambda: _read(manager, CLUSTER_KEY), "etcd answers", ignore=(Unavailable,))
    assert decode_as(item, ClusterRecord).generation == 2
    assert (found := _read(manager, "/d")) is not None
    assert found.value == VALUE
    assert _read(manager, "/later") is None
    assert not any(_read(manager, key) for key in schedulers), "a rehearsal would stop them"


def test_a_manager_with_its_data_on_a_separate_disk_is_restored(
    manager: StoreMachine, tmp_path: Path
) -> None:
    """It cannot be renamed, and nothing beside it is on the same disk."""
    file = tmp_path / "cluster.backup"
    write_backup(file, PASSPHRASE, manager.layout, NOW_S, urls=manager.url)
    layout = HostLayout(tmp_path / "new")
    layout.manager_directory.mkdir(parents=True)
    subprocess.run(["mount", "-t", "tmpfs", "none", str(layout.manager_directory)], check=True)
    try:
        (layout.manager_directory / "lost+found").mkdir()
        layout.secrets_key_file.write_bytes(b"mine")
        for _ in range(2):  # the second one replaces what the first one has brought
            restored = restore_backup(
                file, PASSPHRASE, layout, name="n1", address="127.0.0.1", now_unix_s=NOW_S
            )
            assert layout.secrets_key_file.read_bytes() == b"k" * 32
            assert (layout.etcd_data_directory / "member").is_dir()
            assert restored.previous_data_directory == layout.manager_directory / "before-restore"
            assert (layout.manager_directory / "lost+found").is_dir()
            assert not (layout.manager_directory / "restore").exists()
        first = (
            layout.manager_directory
            / "before-restore-1"
            / layout.secrets_key_file.relative_to(layout.manager_directory)
        )
        assert first.read_bytes() == b"mine", "a second restore keeps what the first set aside"
    finally:
        subprocess.run(["umount", str(layout.manager_directory)], check=True)


def test_an_invalid_backup_file_changes_nothing(manager: StoreMachine, tmp_path: Path) -> None:
    """Each kind is told in one sentence, and a machine keeps what it has."""
    _write(manager, "/a", "/b", "/c", "/d")
    file = tmp_path / "cluster.backup"
    write_backup(file, PASSPHRASE, manager.layout, NOW_S, urls=manager.url)
    whole = file.read_bytes()
    (tmp_path / "new/var/lib/dray/manager").mkdir(parents=True)
    layout = HostLayout(tmp_path / "new")
    layout.secrets_key_file.write_bytes(b"mine")

    def refused(content: bytes, passphrase: str = PASSPHRASE) -> str:
        file.write_bytes(content)
        with pytest.raises(InvalidRequest) as caught:
            restore_backup(
                file, passphrase, layout, name="n1", address="127.0.0.1", now_unix_s=NOW_S
            )
        return caught.value.message

    assert refused(whole, "another one") == f"wrong passphrase for {file}"
    assert refused(b"PK\x03\x04") == f"{file} is not a backup made by `dray cluster save-state`"
    for cut in (20, 100, 1_048_576 + 80, len(whole) - 1):
        assert refused(whole[:cut]) == f"{file} is incomplete or was changed"
    assert [path.name for path in layout.data_directory.iterdir()] == ["manager"]
    assert layout.secrets_key_file.read_bytes() == b"mine"


def test_the_cli_saves_and_restores_cluster_state(
    manager: StoreMachine,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """A folder gets a dated file; the machine's name and address are known from before."""
    secret, folder = tmp_path / "passphrase", tmp_path / "backups"
    secret.write_text(f"{PASSPHRASE}\n")
    folder.mkdir()
    (folder / "dray-20200101T000000Z.backup").touch()
    monkeypatch.setattr("dray.host.layout.HostLayout", lambda: manager.layout)
    monkeypatch.setattr("dray.host.store.backup.LOOPBACK", manager.address)
    flags = ["--passphrase-file", str(secret)]
    assert main(["cluster", "save-state", str(folder), "--keep", "1", *flags]) == 0
    assert "dray-20200101T000000Z.backup: removed" in capsys.readouterr().out
    (file,) = folder.iterdir()

    assert main(["cluster", "restore-state", str(file), *flags]) == 1
    assert "etcd is running on this host" in capsys.readouterr().err
    manager.kill()
    settings = manager.layout.etcd_settings_file
    assert main(["cluster", "restore-state", str(file), *flags]) == 0
    said = capsys.readouterr()
    assert said.out.startswith("the cluster is restored as it was at 20")
    assert "manager.before-restore" in said.err
    assert "are valid again" in said.err
    assert f"https://{manager.address}:7405" in settings.read_text()
    settings.unlink()
    assert main(["cluster", "restore-state", str(file), *flags]) == 2
    assert "give its IP with --address" in capsys.readouterr().err


def test_a_backup_on_a_non_manager_is_refused_and_keeps_the_old_file(tmp_path: Path) -> None:
    """It is told where to run it; an older backup stays."""
    file = tmp_path / "old.backup"
    file.write_bytes(b"old")
    with pytest.raises(FailedPrecondition, match="run it as root on a manager"):
        write_backup(file, PASSPHRASE, HostLayout(tmp_path), NOW_S)
    assert file.read_bytes() == b"old"


def test_a_backup_with_etcd_down_fails_and_keeps_the_old_file(
    manager: StoreMachine, tmp_path: Path
) -> None:
    """Nothing half written stays behind."""
    manager.kill()
    file = tmp_path / "out/old.backup"
    file.parent.mkdir()
    file.write_bytes(b"old")
    with pytest.raises(Unavailable):
        write_backup(file, PASSPHRASE, manager.layout, NOW_S, urls=manager.url)
    assert [path.read_bytes() for path in file.parent.iterdir()] == [b"old"]
