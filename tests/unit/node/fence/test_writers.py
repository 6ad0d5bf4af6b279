"""The fence signals the containers that mount a fenced volume, and no other process."""

from __future__ import annotations

import os
import signal
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from dray.node.guard import process, writers
from dray.node.guard.writers import Writer, find_writers, list_mounted_volumes, stop_writer

DB, WEB = "d" * 64, "e" * 64


def mount(volume, point="/data"):
    """Return the line of a pooled volume in /proc/PID/mountinfo."""
    return f"36 35 0:9 /volumes/{volume}/data {point} rw - btrfs /dev/x rw\n"


def test_only_containers_with_a_fenced_volume_are_writers(monkeypatch):
    """Host processes see every volume. A freezer that is not the container's own is left alone."""
    processes = {
        "self": ("0::/system.slice/dray.service\n", mount("db")),
        "1": ("0::/init.scope\n", mount("db")),
        "2": (f"7:freezer:/docker/{DB}\n0::/docker/{DB}\n", mount("db") + mount("cache")),
        "3": (f"7:freezer:/\n0::/docker/{DB}\n", mount("db")),
        "4": (f"0::/docker/{WEB}\n", mount("cache")),
    }

    def read_proc_file(pid, name):
        return processes[pid][name == "mountinfo"]

    monkeypatch.setattr(writers, "os", SimpleNamespace(listdir=lambda _: list(processes)))
    monkeypatch.setattr(writers, "_read_proc_file", read_proc_file)
    freezer = f"/sys/fs/cgroup/freezer/docker/{DB}"
    assert find_writers({"db"}) == {DB: Writer(DB, {"db"}, {freezer})}


@pytest.mark.parametrize(
    "others",
    [
        "1 0 8:1 /srv /srv rw - ext4 /dev/a rw\n",
        "1 0 8:1 /srv /srv rw - ext4 /dev/a rw\n2 1 8:1 /x /srv/proc rw - ext4 /dev/a rw\n",
    ],
    ids=["a bind mount", "with a directory named proc"],
)
def test_a_volume_below_another_mount_is_in_use(others):
    """Only a mount with a real /proc in it is a view of the host's root."""
    assert list_mounted_volumes(others + mount("db", "/srv/data")) == {"db"}


@pytest.mark.parametrize(
    ("number", "state"), [(signal.SIGTERM, "FROZEN"), (signal.SIGKILL, "THAWED")]
)
def test_a_frozen_writer_is_thawed_only_to_die(tmp_path, monkeypatch, number, state):
    """After SIGTERM it would write again."""
    monkeypatch.setattr(writers, "signal_container", Mock())
    (tmp_path / "freezer.state").write_text("FROZEN")
    stop_writer(Writer(DB, {"db"}, {str(tmp_path)}), number, tmp_path)
    writers.signal_container.assert_called_once_with(DB, number)
    assert (tmp_path / "freezer.state").read_text() == state


def test_a_new_record_of_a_stop_replaces_the_oldest(tmp_path, monkeypatch):
    """The signal is repeated often, so the directory is read only when it has grown."""
    monkeypatch.setattr(writers, "signal_container", Mock())
    monkeypatch.setattr(writers, "STOPPED_RECORDS_MAX", 2)
    for time_s, name in enumerate(("oldest", "older", WEB)):
        (tmp_path / name).touch()
        os.utime(tmp_path / name, (time_s, time_s))
    stop_writer(Writer(WEB), signal.SIGTERM, tmp_path)
    assert len(os.listdir(tmp_path)) == 3
    stop_writer(Writer(DB), signal.SIGTERM, tmp_path)
    assert sorted(os.listdir(tmp_path)) == [DB, WEB]


@pytest.mark.parametrize(("number", "pids"), [(signal.SIGTERM, [9]), (signal.SIGKILL, [9, 4])])
def test_only_sigkill_goes_to_every_process_of_a_container(monkeypatch, number, pids):
    """The main process stops its children in its own order, as under `docker stop`."""
    monkeypatch.setattr(process, "_list_processes", lambda _: [(200, 4), (100, 9)])
    monkeypatch.setattr(process, "_signal_process", Mock())
    assert process.signal_container(DB, number)
    assert [call.args[0] for call in process._signal_process.call_args_list] == pids
