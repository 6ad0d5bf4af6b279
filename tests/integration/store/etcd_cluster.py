"""Creates, fills and inspects clusters of managed etcd servers."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import subprocess
from collections.abc import Awaitable, Callable
from pathlib import Path

from dray.addresses import parse_service_url
from dray.errors import DrayError
from dray.host.store.database import database_file
from dray.host.store.members import add_etcd_learner, promote_member
from dray.scheduler.setup.init import run_init
from dray.scheduler.store.etcd import EtcdStore, EtcdTimeouts
from dray.scheduler.store.etcd.members import EtcdMember, EtcdMembershipClient
from dray.scheduler.store.interface import Committed, Put, Txn
from dray.tls import Tls
from tests.integration.store.etcd_host import StoreMachine
from tests.lab import releases
from tests.lab.wait import wait_for

QUICK = EtcdTimeouts(call_s=2.0, attempt_s=1.0, write_s=2.0, all_unreachable_s=1.0, connect_s=1.0)


def write(machine: StoreMachine, key: str, tls: Tls | None = None) -> bool:
    """Write a key through one machine's etcd alone; return whether it was done."""
    shown = tls or machine.tls

    async def put() -> bool:
        store = EtcdStore([parse_service_url(machine.url).address], shown, limits=QUICK)
        try:
            return isinstance(await store.commit(Txn((), (Put(key, b"x"),))), Committed)
        finally:
            await store.close()

    with contextlib.suppress(DrayError):
        return asyncio.run(put())
    return False


def ask[T](machine: StoreMachine, question: Callable[[EtcdMembershipClient], Awaitable[T]]) -> T:
    """Ask one machine's etcd about the members."""
    tls = machine.tls

    async def answer() -> T:
        members = EtcdMembershipClient([parse_service_url(machine.url).address], tls)
        try:
            return await question(members)
        finally:
            await members.close()

    return asyncio.run(answer())


def members_of(machine: StoreMachine) -> dict[str, EtcdMember]:
    """Return the members by name, as one machine has them."""
    return {each.name: each for each in ask(machine, lambda members: members.list())}


def found(machine: StoreMachine) -> None:
    """Start the first machine's etcd."""
    machine.configure()
    machine.start()
    wait_for(lambda: write(machine, "/first"), "the first etcd takes writes")


def join(first: StoreMachine, machine: StoreMachine) -> None:
    """Bring one more machine in."""
    machine.configure(add_etcd_learner(first.url, machine.tls, machine.name, machine.address))
    machine.start()
    promote_member(first.url, machine.tls, machine.address)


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


def check_pages(data_directory: Path) -> str:
    """Return what bbolt's checker finds wrong; `snapshot status` runs it before it hashes."""
    etcdctl = releases.root_of("bookworm") / "usr/bin/etcdctl"  # that of 3.6 lacks the command
    command = [etcdctl, "snapshot", "status", database_file(data_directory)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    return f"exit status {done.returncode}: {done.stderr}" if done.returncode else ""
