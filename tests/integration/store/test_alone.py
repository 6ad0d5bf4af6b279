"""A server that goes on without the others has data on which later ones agree with it."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
from functools import partial
from pathlib import Path

import pytest

from dray.errors import Unavailable
from dray.host.store.address import _fetch_peer_urls_by_member
from dray.host.store.generation import rebuild_as_single_member
from dray.host.store.settings import peer_url
from dray.scheduler.setup.init import run_init
from tests.integration.store.machine import StoreMachine, machines
from tests.integration.store.test_members import found, join, write
from tests.lab.wait import wait_for


def make_cluster(machine: StoreMachine) -> None:
    """Store what makes it a cluster of dray's."""
    files = machine.layout.etcd_tls_files
    run_init(
        urls=machine.url,
        files=(str(files.cert), str(files.key), str(files.ca)),
        login=("", ""),
        insecure=False,
        ranges=(None, None, None),
        is_restored=False,
    )


def asked(machine: StoreMachine, *words: str) -> str:
    """Return what etcd's own tool says."""
    files = machine.layout.etcd_tls_files
    access = (f"--cacert={files.ca}", f"--cert={files.cert}", f"--key={files.key}")
    done = subprocess.run(
        ["etcdctl", f"--endpoints={machine.url}", *access, *words],
        env={**os.environ, "ETCDCTL_API": "3"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert not done.returncode, done.stderr
    return done.stdout


def content(machine: StoreMachine) -> object:
    """Return all that a server itself holds, with the revisions."""
    command = ("get", "", "--from-key", "--consistency=s", "--write-out=json")
    return json.loads(asked(machine, *command))["kvs"]


def holds(file: Path, text: str) -> bool:
    """Return whether a text is anywhere in a file."""
    return text.encode() in file.read_bytes()


@pytest.mark.timeout(180)
def test_a_killed_server_goes_on_alone(tmp_path: Path) -> None:
    """Nothing is lost that it had answered for, though it has not noted the end of its log."""
    with machines(tmp_path, 3) as (first, second, third):
        found(first)
        make_cluster(first)
        join(first, second)
        database = first.layout.etcd_data_directory / "member/snap/db"
        for key in ("/last", "/next"):  # etcd has committed a key when the file has a later one
            wait_for(partial(write, first, key), "both take writes")
            wait_for(partial(holds, database, key), "it is in the file")
        peers = asyncio.run(_fetch_peer_urls_by_member(first.layout, first.address))
        assert peers[first.name] == (peer_url(first.address),)
        first.kill()
        second.kill()

        assert rebuild_as_single_member(first.layout, first.name, first.address) == 2
        first.configure()
        first.start()
        wait_for(partial(write, first, "/alone"), "it takes writes", ignore=(Unavailable,))
        join(first, third)
        wait_for(
            lambda: content(third) == content(first), "both hold the same", ignore=(AssertionError,)
        )
        own = asked(third, "get", "/last", "/m", "--keys-only", "--consistency=s")
        assert own.split() == ["/last"]
        assert (first.layout.manager_directory / "etcd.before-readdress").is_dir()
