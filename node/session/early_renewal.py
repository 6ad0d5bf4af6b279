"""Renews the stored singleton leases while a new node daemon starts, before it has a stream.

On a starved host, loading the daemon and reaching the engine take longer than a lease lasts. So
this runs first, and between those steps; it imports little more than gRPC. The leader grants these
leases like any other, so nothing is added to the time that a successor has to wait.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

from dray.addresses import HostPort, parse_host_port
from dray.api.v1 import node_pb2, state_pb2
from dray.errors import DrayError
from dray.names import id_bytes, id_text
from dray.node.guard.process import DEADLINES_FILE_NAME, STOP_GRACE_S
from dray.node.session.channels import ask_schedulers
from dray.node.settings import NodeSettings
from dray.node.system.files import lock_directory, make_directory, read_file
from dray.utils.atomic_files import write_file

CONTACTS_FILE_NAME: Final = "schedulers.json"
REMAINING_MAX_S: Final = 9.0  # a lease with more left was just renewed, or extended by an upgrade
REMAINING_MIN_S: Final = STOP_GRACE_S + 0.1  # with less, the container gets its stop signal anyway
_BOOT_ID_FILE: Final = Path("/proc/sys/kernel/random/boot_id")  # `proc_files` imports too much


def get_directory(settings: NodeSettings) -> Path:
    """Return the directory of the guard's files."""
    return settings.run_dir / "singletons"


def save_contacts(
    settings: NodeSettings, cluster_id: str, node_id: str, schedulers: Iterable[HostPort]
) -> None:
    """Store whom the next daemon asks, in a form that is quick to read. Blocks; never fails."""
    addresses = [str(address) for address in dict.fromkeys((*schedulers, *settings.scheduler))]
    data = json.dumps({"cluster_id": cluster_id, "node_id": node_id, "schedulers": addresses})
    with contextlib.suppress(DrayError):  # only a head start; the session renews leases too
        make_directory(get_directory(settings))
        write_file(get_directory(settings) / CONTACTS_FILE_NAME, data.encode(), is_lasting=False)


async def renew_before_start(settings: NodeSettings) -> None:
    """Renew the stored leases, unless another daemon still runs and writes them."""
    # Only a head start; the session renews leases too.
    with contextlib.suppress(DrayError, OSError):
        await asyncio.to_thread(os.stat, get_directory(settings) / DEADLINES_FILE_NAME)
        lock = await asyncio.to_thread(lock_directory, settings.data_dir)
        try:
            await renew_stored_leases(settings)
        finally:
            os.close(lock)


async def renew_stored_leases(settings: NodeSettings) -> None:
    """Move the guard's deadlines as far as the leader grants; on any failure they stay.

    The caller holds the data directory's lock, and nothing else writes the deadlines yet.
    """
    directory, files = get_directory(settings), settings.tls_files
    # Only a head start; the session renews leases too.
    with contextlib.suppress(DrayError, OSError, ValueError, LookupError, TypeError):
        deadlines = await asyncio.to_thread(_read_json, directory / DEADLINES_FILE_NAME)
        sent_at_s = _boottime_s()
        tasks = [
            task
            for task in deadlines["tasks"]
            if REMAINING_MIN_S < task["until_s"] - sent_at_s < REMAINING_MAX_S
        ]
        boot_id = await asyncio.to_thread(_BOOT_ID_FILE.read_text)
        if not tasks or deadlines["boot_id"] != boot_id.strip():
            return
        contacts = await asyncio.to_thread(_read_json, directory / CONTACTS_FILE_NAME)
        tls = None if files is None else await asyncio.to_thread(files.read)
        addresses = [parse_host_port(address) for address in contacts["schedulers"]]
        request = _build_request(contacts, tasks)
        response = await ask_schedulers(addresses, request, tls, insecure=settings.insecure)
        granted = {id_text(task_id) for task_id in response.task_ids}
        for task in tasks:
            if task["task_id"] in granted and task["until_s"] - _boottime_s() > REMAINING_MIN_S:
                task["until_s"] = max(task["until_s"], sent_at_s + response.duration_s)
        path, data = directory / DEADLINES_FILE_NAME, json.dumps(deadlines).encode()
        await asyncio.to_thread(write_file, path, data, is_lasting=False)


def _build_request(contacts: Any, tasks: Iterable[Any]) -> node_pb2.RenewGrantsRequest:
    request = node_pb2.RenewGrantsRequest(
        cluster_id=id_bytes(contacts["cluster_id"]), node_id=id_bytes(contacts["node_id"])
    )
    for task in tasks:
        project, service, number = task["slot"]
        slot = state_pb2.SlotKey(project=project, service=service, slot=number)
        request.claims.add(task_id=id_bytes(task["task_id"]), slot=slot, is_held=True)
    return request


def _read_json(path: Path) -> Any:
    return json.loads(read_file(path) or b"")


def _boottime_s() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)
