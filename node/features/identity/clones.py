"""Detects a cloned node disk, and keeps the clone from running alongside the original.

The newest daemon with a node id wins in gossip, so after each boot the daemon asks the leader
before it starts anything. A copy stays idle, also when the original is away later, until the
operator runs `dray leave` or `dray readdress` on it.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Final

from dray.addresses import HostPort
from dray.clock import Clock
from dray.daemon.log import Logger
from dray.errors import DrayError
from dray.machine.local_addresses import is_local_address
from dray.utils.atomic_files import write_file

RETRY_INTERVAL_S: Final = 1.0
# An idle copy keeps asking, so that the cluster keeps reporting it.
CLONE_POLL_INTERVAL_S: Final = 10.0
ORIGINAL_RECONNECT_WAIT_S: Final = 20.0  # an original that runs has reached a new leader by then
CONNECT_TIMEOUT_S: Final = 1.0
CLONE_HINT: Final = (
    "to make it a node of its own: `dray leave`, then `dray join`; to replace an original that is "
    "gone for good: `dray readdress`"
)
_HOST_FILE_NAME: Final = "host.json"


@dataclass(frozen=True, slots=True)
class HostRecord:
    """The host on which a node's data directory was last in use.

    Attributes:
        boot_id: Its kernel's boot id.
        original: IP address of the node of which this directory is a copy; empty: it is none.
    """

    boot_id: str
    address: str
    original: str = ""


def read_host_record(directory: Path) -> HostRecord | None:
    """Return the record in a data directory; None: there is no readable one. Blocks."""
    try:
        fields = json.loads((directory / _HOST_FILE_NAME).read_bytes())
        return HostRecord(str(fields["boot_id"]), str(fields["address"]), str(fields["original"]))
    except OSError, ValueError, KeyError, TypeError:  # a missing or damaged file counts as none
        return None


def write_host_record(directory: Path, host: HostRecord) -> None:
    """Store the record. Blocks.

    Raises:
        DrayError: The disk is full or broken.
    """
    write_file(directory / _HOST_FILE_NAME, json.dumps(asdict(host)).encode())


def describe_clone(name: str, original: str) -> str:
    """Return the message for a copy of the node `name`, which runs at the address `original`."""
    return f"this host is a copy of node {name}, which runs at {original}; the copy runs no tasks"


@dataclass(frozen=True, slots=True)
class CloneDetector:
    """Finds out whether this host is a copy.

    Attributes:
        directory: The node's data directory.
        gossip_port: The node's gossip port.
        query_original_address: Returns the address of another host that runs as this node; empty:
            there is none; None: no leader responds.
    """

    directory: Path
    node_name: str
    this_host: HostRecord
    gossip_port: int
    query_original_address: Callable[[], Awaitable[str | None]]
    clock: Clock
    log: Logger

    async def wait_until_admitted(self) -> None:
        """Return once this host may run as the node; a copy waits until its mark is removed."""
        reported = ""
        while (last := await asyncio.to_thread(read_host_record, self.directory)) is not None:
            if last.original:
                original = last.original
                await self.query_original_address()
            elif last.boot_id != self.this_host.boot_id and (
                original := await self._find_original_address(last)
            ):
                await self._save_host_record(replace(last, original=original))
            else:
                break
            if original != reported:
                self.log.error(describe_clone(self.node_name, original), hint=CLONE_HINT)
                reported = original
            await self.clock.sleep(CLONE_POLL_INTERVAL_S)
        if last != self.this_host:
            await self._save_host_record(self.this_host)

    async def confirm_clone(self) -> str:
        """Mark a running node as a copy if the leader says so; return the original's address."""
        original = await self.query_original_address()
        if original:
            await self._save_host_record(replace(self.this_host, original=original))
        return original or ""

    async def _find_original_address(self, last: HostRecord) -> str:
        """Return the address of the original; empty: this host is no copy.

        A daemon at the previous address may be the original without a stream to the leader, or
        another node that has got that address.
        """
        free_since_s, is_logged = None, False
        while True:
            original = await self.query_original_address()
            if original or not await self._is_previous_address_in_use(last.address):
                return original or ""
            now_s = self.clock.monotonic_s()
            free_since_s = None if original is None else free_since_s or now_s
            if free_since_s is not None and now_s - free_since_s >= ORIGINAL_RECONNECT_WAIT_S:
                return ""
            if not is_logged:
                is_logged = True
                self.log.warning(
                    "waiting for the leader: this host may be a copy of the node that runs at its "
                    "previous address",
                    address=last.address,
                )
            await self.clock.sleep(RETRY_INTERVAL_S)

    async def _is_previous_address_in_use(self, address: str) -> bool:
        if await asyncio.to_thread(is_local_address, address):
            return False
        return await _accepts_tcp_connection(HostPort(address, self.gossip_port))

    async def _save_host_record(self, host: HostRecord) -> None:
        try:
            await asyncio.to_thread(write_host_record, self.directory, host)
        except DrayError as error:  # the next start asks again
            self.log.warning("host record not saved", error=str(error))


async def _accepts_tcp_connection(address: HostPort) -> bool:
    with contextlib.suppress(OSError):  # includes the timeout
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            _, writer = await asyncio.open_connection(address.host, address.port)
        writer.close()
        return True
    return False
