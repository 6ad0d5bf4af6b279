"""Tests the adapter with the real restic, on a directory, over SFTP and through a tunnel."""

import asyncio
import os
import select
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from dray.errors import DrayError
from dray.restic import output, process, runner
from dray.utils.pidfd import open_process
from tests.support.servers.restic import (
    PASSWORD,
    TAGS,
    TUNNEL,
    back_up,
    create_repository,
    fail,
    find_free_port,
    mount_tmpfs,
    open_repository,
    restore,
    run,
    run_sshd,
    write_lock,
)

S3_KEYS = {"s3_access_key": "access-1", "s3_secret_key": "secret-1", "s3_region": "us-east-1"}


@pytest.fixture
def target(tmp_path):
    """Return an empty repository's directory."""
    return create_repository(tmp_path / "target")


@pytest.fixture
def repository(tmp_path, target):
    """Return the adapter for `target`."""
    return open_repository(tmp_path, target)


@pytest.fixture
def volume(tmp_path):
    """Return a directory whose name looks like an option."""
    directory = tmp_path / "-volume"
    directory.mkdir()
    (directory / "file").write_bytes(os.urandom(300_000))
    return directory


@pytest.fixture
def endless_volume(volume):
    """Return a directory that restic needs minutes for."""
    with (volume / "holes").open("wb") as file:
        file.truncate(2**40)
    return volume


@pytest.fixture
def sshd(tmp_path):
    """Run an SFTP server."""
    with run_sshd(tmp_path / "sshd") as server:
        yield server


def wrap_restic(tmp_path, monkeypatch, script):
    """Put a script before restic in PATH; `$RESTIC` is the real one."""
    path = tmp_path / "bin/restic"
    path.parent.mkdir()
    path.write_text(f"#!/bin/sh\nRESTIC={shutil.which('restic')}\n{script}\n")
    path.chmod(0o755)
    monkeypatch.setenv("PATH", str(path.parent), prepend=os.pathsep)


def list_ids(repository, tags=TAGS):
    """Return the ids of the listed snapshots."""
    return [snapshot.snapshot_id for snapshot in run(repository.list_snapshots(tags))]


async def test_backup_and_restore_keep_content_owner_and_mode_and_report_progress(
    tmp_path, repository, volume
):
    """The snapshot's only entry is the directory itself."""
    await asyncio.to_thread(os.chown, volume, 70, 71)
    await asyncio.to_thread(volume.chmod, 0o2750)
    progress = []
    summary = await back_up(
        repository, volume, unix_s=1.7e9 + 0.5, on_progress=lambda *done: progress.append(done)
    )
    assert (summary.size_bytes, progress[-1]) == (300_000, (300_000, 300_000))
    assert summary.added_bytes > 300_000
    (snapshot,) = await repository.list_snapshots(TAGS)
    assert (snapshot.snapshot_id, len(snapshot.snapshot_id)) == (summary.snapshot_id, 64)
    assert (snapshot.unix_s, snapshot.host, snapshot.tags) == (1.7e9 + 0.5, "host1", TAGS)
    restored = await restore(repository, summary.snapshot_id, tmp_path / "out")
    status = await asyncio.to_thread(restored.stat)
    assert restored == tmp_path / "out/-volume"
    assert (status.st_uid, status.st_gid, status.st_mode & 0o7777) == (70, 71, 0o2750)
    await asyncio.to_thread(subprocess.check_call, ("diff", "-r", volume, restored))


def test_forget_and_prune_free_space_and_an_empty_directory_can_be_restored(
    tmp_path, repository, target, volume
):
    """Unknown ids are ignored."""
    newer = run(back_up(repository, volume, unix_s=1.8e9)).snapshot_id
    (volume / "file").unlink()
    older = run(back_up(repository, volume, tags=["dray"])).snapshot_id
    assert (list_ids(repository, ["dray"]), list_ids(repository)) == ([older, newer], [newer])
    run(repository.forget([newer, "0" * 64]))
    run(repository.prune())
    assert sum(path.stat().st_size for path in target.glob("data/*/*")) < 10_000
    assert not list(run(restore(repository, older, tmp_path / "out")).iterdir())
    assert "not empty" in fail(restore(repository, older, tmp_path / "out"), None).message
    assert newer[:8] in fail(restore(repository, newer, tmp_path / "other"), "other").message


def test_initialize_adds_the_extra_password_once(tmp_path):
    """A second call changes nothing."""
    repository = open_repository(tmp_path, tmp_path / "new/target")
    assert run(repository.initialize("extra 1"))
    assert not run(
        open_repository(tmp_path, tmp_path / "new/target", "extra 1").initialize(PASSWORD)
    )
    assert len(list(tmp_path.glob("new/target/keys/*"))) == 2


def test_a_non_empty_or_missing_target_and_a_wrong_passphrase_are_refused(tmp_path, target, volume):
    """An unmounted directory must not get a new repository."""
    assert "not empty" in fail(open_repository(tmp_path, volume).initialize("x"), None).message
    error = fail(back_up(open_repository(tmp_path, tmp_path / "nfs"), volume), "no-repository")
    assert "not mounted" in error.hint
    assert not (tmp_path / "nfs").exists()
    fail(open_repository(tmp_path, target, "wrong").initialize("x"), "wrong-passphrase")


def test_a_stream_is_saved_only_if_it_is_complete(tmp_path, repository):
    """The producer's error reaches the caller."""

    async def produce(error):
        yield b"first "
        if error:
            raise error
        yield b"second"

    def save(error):
        options = {"tags": TAGS, "host": "host1", "unix_s": 1.7e9}
        return run(repository.back_up_stream(produce(error), "cluster.backup", **options))

    with pytest.raises(KeyError):
        save(KeyError())
    snapshot_id = save(None).snapshot_id
    assert list_ids(repository) == [snapshot_id]
    restored = run(restore(repository, snapshot_id, tmp_path / "out"))
    assert (restored.name, restored.read_bytes()) == ("cluster.backup", b"first second")


def test_a_large_stream_returns_unchanged_and_a_failed_read_is_no_end(repository):
    """It exceeds the sockets' buffers, and passes through no file."""
    pieces = [os.urandom(2**20) for _ in range(3)]

    async def produce():
        for piece in pieces:
            yield piece

    async def read(name):
        return b"".join([chunk async for chunk in repository.read_stream(snapshot_id, name)])

    options = {"tags": TAGS, "host": "host1", "unix_s": 1.7e9}
    snapshot_id = run(repository.back_up_stream(produce(), "image.tar", **options)).snapshot_id
    assert run(read("image.tar")) == b"".join(pieces)
    with pytest.raises(DrayError):
        run(read("other.tar"))


def test_a_stream_does_not_end_when_its_sender_is_gone(tmp_path, monkeypatch, repository):
    """After a crash, restic would otherwise save the beginning as a complete backup."""
    record = f"readlink /proc/$$/fd/* | grep socket | sort -u >{tmp_path}/sockets"
    wrap_restic(
        tmp_path, monkeypatch, f'case "$*" in *--stdin*) {record};; esac; exec $RESTIC "$@"'
    )

    async def produce():
        yield b"data"

    run(repository.back_up_stream(produce(), "file", tags=TAGS, host="host1", unix_s=1.7e9))
    assert len((tmp_path / "sockets").read_text().split()) == 2  # it has both ends


@pytest.mark.parametrize(("name", "is_locked"), [("file", False), ("directory", True)])
def test_an_incomplete_snapshot_is_never_listed(
    tmp_path, monkeypatch, repository, target, volume, name, is_locked
):
    """The script delays restic's output, so that the snapshot is saved before restic is stopped."""
    limited = 'setpriv --bounding-set=-dac_override,-dac_read_search $RESTIC "$@"'
    script = f'text=$({limited} 2>&1); status=$?; echo "$text" >&2; exit $status'
    wrap_restic(
        tmp_path, monkeypatch, f'case "$*" in *--force*) {script};; esac; exec $RESTIC "$@"'
    )
    (volume / "directory").mkdir()
    (volume / name).chmod(0)
    lock = write_lock(target, "other", 1, is_exclusive=False) if is_locked else None
    assert name in fail(back_up(repository, volume, may_change=True), "unreadable").message
    assert list_ids(repository) == list_ids(repository, []) == []
    if lock:
        assert len(list(target.glob("snapshots/*"))) == 2
        lock.unlink()
        run(repository.prune())
    assert not list(target.glob("snapshots/*"))


def test_files_that_vanish_during_a_backup_are_tolerated(repository, volume):
    """A directory is listed first, so the files after the large ones vanish under restic."""
    for index in range(5):
        with (volume / f"large{index}").open("wb") as file:
            file.truncate(2**34)
    (volume / "z-file").touch()

    (volume / "z-directory").mkdir()

    async def back_up_while_deleting():
        started = asyncio.Event()
        options = {"may_change": True, "on_progress": lambda done, _: done and started.set()}
        task = asyncio.create_task(back_up(repository, volume, **options))
        await asyncio.wait_for(started.wait(), 30)
        script = "rm -r z-* && truncate -s 0 large*"
        await asyncio.to_thread(subprocess.check_call, ("sh", "-c", script), cwd=volume)
        return await task

    summary = run(back_up_while_deleting())
    assert list_ids(repository) == [summary.snapshot_id]


def test_stale_locks_are_removed(repository, target, volume):
    """One of a dead process of this host, and an old one of another host."""
    with subprocess.Popen("true") as exited:
        pass
    write_lock(target, socket.gethostname(), exited.pid)
    write_lock(target, "other", 1, age_s=1_900)
    run(back_up(repository, volume))
    assert not list(target.glob("locks/*"))


def test_a_live_lock_blocks_a_backup_but_not_a_restore(
    tmp_path, monkeypatch, repository, target, volume
):
    """The error names its holder."""
    monkeypatch.setattr(runner, "LOCK_RETRY_DELAYS_S", (0,))
    snapshot_id = run(back_up(repository, volume)).snapshot_id
    lock = write_lock(target, "laptop", 42)
    assert fail(back_up(repository, volume), "locked").message.endswith("PID 42 on laptop by ann")
    assert lock.exists()
    assert list_ids(repository) == [snapshot_id]
    run(restore(repository, snapshot_id, tmp_path / "out"))


def test_a_process_that_reuses_a_lock_holders_id_gets_no_signal(
    monkeypatch, repository, target, volume
):
    """To probe a lock's holder, restic sends it SIGHUP."""
    monkeypatch.setattr(runner, "LOCK_RETRY_DELAYS_S", (0,))
    with subprocess.Popen("cat", stdin=subprocess.PIPE) as unrelated:
        write_lock(target, socket.gethostname(), unrelated.pid)
        fail(back_up(repository, volume), "locked")
    assert unrelated.returncode == 0


def test_a_cancelled_sftp_backup_leaves_no_lock_or_snapshot(tmp_path, target, endless_volume, sshd):
    """That needs ssh to outlive the signal."""
    repository = open_repository(tmp_path, f"{sshd[0]}{target}", **sshd[1])

    async def cancel():
        started = asyncio.Event()
        task = asyncio.create_task(
            back_up(repository, endless_volume, on_progress=lambda done, _: done and started.set())
        )
        await asyncio.wait_for(started.wait(), 30)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run(cancel())
    assert not [*target.glob("locks/*"), *target.glob("snapshots/*")]


def test_restic_gets_no_password_in_argv_or_daemon_variables_and_dies_with_parent(
    tmp_path, target, endless_volume
):
    """It sees neither the password in its arguments nor the daemon's variables."""
    code = (
        "import sys, pathlib; from tests.support.servers.restic import *\n"
        "work, target, volume = map(pathlib.Path, sys.argv[1:])\n"
        "run(back_up(open_repository(work, target), volume, on_progress=print))"
    )
    command = (sys.executable, "-uc", code, tmp_path, target, endless_volume)
    environment = {"PATH": os.environ["PATH"], "DRAY_TOKEN": "1", "https_proxy": "127.0.0.1:1"}
    root = Path(__file__).parents[3]
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, cwd=root) as daemon:
        try:
            assert daemon.stdout.readline()
            child = int(Path(f"/proc/{daemon.pid}/task/{daemon.pid}/children").read_text())
            descriptor = open_process(child)
            visible = "".join(
                Path(f"/proc/{child}/{n}").read_text() for n in ("cmdline", "environ")
            )
            priority = os.getpriority(os.PRIO_PROCESS, child)
        finally:
            daemon.kill()
    assert select.select([descriptor], [], [], 20)[0]
    os.close(descriptor)
    assert priority >= 10
    assert [text in visible for text in (PASSWORD, "DRAY_TOKEN", "https_proxy")] == [0, 0, 1]


@pytest.mark.parametrize("kind", ["directory", "sftp", "tunnel"])
def test_a_full_or_read_only_target_can_still_be_restored_from(tmp_path, volume, kind):
    """Also after it has become read-only."""
    with mount_tmpfs(tmp_path / "small", "1m") as small, run_sshd(tmp_path / "sshd") as sshd:
        target = create_repository(small / "my target")
        url, credentials = {
            "directory": (target, {}),
            "sftp": (f"{sshd[0]}{target}", sshd[1]),
            "tunnel": (
                f"node://host2{target}",
                {"tunnel_command": (*TUNNEL, "--user-agent=a, 'b'")},
            ),
        }[kind]
        repository = open_repository(tmp_path, url, **credentials)
        snapshot_id = run(back_up(repository, volume)).snapshot_id
        (volume / "large").write_bytes(os.urandom(2_000_000))
        fail(back_up(repository, volume), "target-full")
        subprocess.check_call(("mount", "-o", "remount,ro", small))
        assert (run(restore(repository, snapshot_id, tmp_path / "out")) / "file").exists()
        if kind == "directory":
            fail(repository.initialize(PASSWORD), "access-denied")


def test_a_full_local_disk_is_distinguished_from_damaged_data(tmp_path, repository, target, volume):
    """Each fails the restore."""
    snapshot_id = run(back_up(repository, volume)).snapshot_id
    with mount_tmpfs(tmp_path / "small", "100k") as small:
        fail(restore(repository, snapshot_id, small), "local-disk-full")
        fail(back_up(open_repository(small, target), _fill(volume)), "local-disk-full")
    pack = max(target.glob("data/*/*"), key=lambda path: path.stat().st_size)
    pack.write_bytes(bytes(100) + pack.read_bytes()[100:])
    fail(restore(repository, snapshot_id, tmp_path / "out"), "damaged")


@pytest.mark.parametrize(("size", "reason"), [("100k", "local-disk-full"), ("64m", "unreadable")])
def test_an_empty_restic_error_is_classified_by_free_local_disk_space(
    tmp_path, monkeypatch, repository, target, volume, size, reason
):
    """The workers of restic 0.14 race, and the one that has no cause may report first."""
    run(back_up(repository, volume))
    line = '{"message_type":"error","error":{},"during":"archival","item":"large"}'
    script = f"""case $* in *--force*) echo '{line}' >&2; exit 1;; esac; exec $RESTIC "$@" """
    wrap_restic(tmp_path, monkeypatch, script)
    with mount_tmpfs(tmp_path / "small", size) as small:
        fail(back_up(open_repository(small, target), _fill(volume)), reason)


def _fill(volume):
    (volume / "large").write_bytes(os.urandom(2_000_000))
    return volume


def test_sftp_errors_tell_bad_host_key_login_missing_repository_and_outage_apart(
    tmp_path, target, volume, sshd
):
    """Each problem has its own error."""
    server, credentials = sshd

    def connect(path, **changes):
        return open_repository(tmp_path, f"{server}{path}", **credentials | changes)

    host_name = credentials["known_hosts"].split()[0]
    other_host_key = f"{host_name} {(tmp_path / 'sshd/client.pub').read_text()}"
    fail(connect(target, known_hosts=other_host_key).list_snapshots([]), "bad-host-key")
    other_key = (tmp_path / "sshd/host").read_text()
    fail(connect(target, ssh_key=other_key).list_snapshots([]), "access-denied")
    fail(connect(tmp_path / "missing").list_snapshots([]), "no-repository")
    assert "not empty" in fail(connect(volume).initialize("x"), None).message
    server = f"sftp://root@127.0.0.1:{find_free_port()}"
    fail(connect(target).list_snapshots([]), "unreachable")


def test_a_cut_transfer_leaves_no_snapshot(tmp_path, monkeypatch, target, volume):
    """The tunnel closes in the middle of an upload."""
    monkeypatch.setattr(output, "RETRY_TIMEOUT_S", 0)
    script = f'dd bs=4096 count=60 2>/dev/null | {" ".join(TUNNEL)} "$0"'
    tunnel = ("sh", "-c", script)
    repository = open_repository(tmp_path, f"node://host2{target}", tunnel_command=tunnel)
    fail(back_up(repository, volume), "unreachable")
    assert not list(target.glob("snapshots/*"))


def test_a_server_that_never_responds_fails_as_unreachable(tmp_path, monkeypatch):
    """It accepts connections and never responds."""
    monkeypatch.setattr(process, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(process, "CONNECT_TIMEOUT_S", 0.5)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"s3:http://127.0.0.1:{listener.getsockname()[1]}/bucket"
        fail(open_repository(tmp_path, url, **S3_KEYS).list_snapshots([]), "unreachable")


async def test_a_program_that_gets_little_cpu_time_is_not_taken_for_unreachable(monkeypatch):
    """On a busy node, restic can need a minute to derive its key, and prints nothing meanwhile."""
    monkeypatch.setattr(process, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(process, "CONNECT_TIMEOUT_S", 0.3)
    monkeypatch.setattr(process, "_ACTIVE_CPU_TICKS_MIN", 1_000)
    script = "import time\nwhile time.process_time() < 0.8: pass"
    command = process.Command((sys.executable, "-I", "-S", "-c", script), {})
    result = output.Output()
    assert (await process.run_command(command, result), result.abort) == (0, None)


def test_a_stalled_restic_is_killed_with_its_children(tmp_path, monkeypatch, repository, volume):
    """Even if it ignores SIGINT."""
    for name in ("POLL_INTERVAL_S", "STALL_TIMEOUT_S", "STOP_TIMEOUT_S"):
        monkeypatch.setattr(process, name, 0.2)
    script = '[ "$1" = version ] && exec $RESTIC version; trap "" INT; echo; tail -f /dev/null'
    wrap_restic(tmp_path, monkeypatch, script)
    fail(back_up(repository, volume), "stalled")


def test_a_too_old_or_missing_restic_fails_as_not_installed(tmp_path, monkeypatch, repository):
    """The error says what is wrong with it."""
    wrap_restic(tmp_path, monkeypatch, "echo restic 0.12.1 compiled with go1.18")
    assert "0.12 is too old" in fail(repository.prune(), "not-installed").message
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "not installed" in fail(repository.prune(), "not-installed").message
