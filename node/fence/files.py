"""Defines the files and the encodings that the daemon and the fence process share.

A newer dray reads what an older one wrote, and the reverse: add fields, and change none.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import signal
import struct
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from dray.cluster.replication import HeldLeases, LeaseAssignment, WitnessAddress, WriteLease
from dray.errors import Unavailable
from dray.node.fence.core import DurableState
from dray.node.system.files import read_file
from dray.utils.atomic_files import write_file
from dray.utils.polling import poll_blocking

MESSAGE_BYTES_MAX: Final = 16 * 1024 * 1024
STATE_FILE_NAME: Final = "write-leases.json"
KILL_TIMEOUT_S: Final = 5.0
_KILL_POLL_INTERVAL_S: Final = 0.01
_FLOCK: Final = struct.Struct("hhqqi4x")  # type, whence, start, length, pid


@dataclass(frozen=True, slots=True)
class RunFiles:
    """The fence's files in the daemon's run directory, which is on tmpfs."""

    run_dir: Path

    @property
    def directory(self) -> Path:
        """The directory that contains the others."""
        return self.run_dir / "fence"

    @property
    def lock(self) -> Path:
        """The file that the process locks."""
        return self.directory / "lock"

    @property
    def socket(self) -> Path:
        """Where the process serves the daemon: one line of JSON each way per connection."""
        return self.directory / "socket"

    @property
    def renewals(self) -> Path:
        """The renewal times and stop signals, for the next process of this boot."""
        return self.directory / "renewals.json"

    @property
    def stopped(self) -> Path:
        """A directory with an empty file for each container that was signalled."""
        return self.directory / "stopped"

    @property
    def errors(self) -> Path:
        """The standard error of the latest process."""
        return self.directory / "errors.log"


def encode_message(message: object) -> bytes:
    """Return one line of JSON, with bytes in hexadecimal."""
    return json.dumps(message, default=bytes.hex).encode() + b"\n"


def _decode_lease(fields: dict[str, Any]) -> WriteLease:
    secret, witnesses = bytes.fromhex(fields["secret"]), tuple(fields["witnesses"])
    extension_s = fields.get("extension_s", 0.0)
    return WriteLease(secret, witnesses, fields["is_acquired"], fields["is_revoked"], extension_s)


def decode_assignment(fields: dict[str, Any]) -> LeaseAssignment:
    """Return an assignment from the JSON form of its fields."""
    return LeaseAssignment(
        fields["epoch"],
        fields["revision"],
        tuple(
            HeldLeases(held["volume"], tuple(map(_decode_lease, held["leases"])))
            for held in fields["held"]
        ),
        tuple(map(_decode_lease, fields["witnessed"])),
        tuple(WitnessAddress(entry["node_id"], entry["address"]) for entry in fields["addresses"]),
        tuple(fields["to_revoke"]),
    )


def read_state(data_dir: Path) -> DurableState | None:
    """Return the stored state, which is empty without a file; None: the file is corrupt.

    Raises:
        DrayError: The file cannot be read.
    """
    data = read_file(data_dir / STATE_FILE_NAME)
    if data is None:
        return DurableState()
    try:
        fields = json.loads(data)
        assignment = decode_assignment(fields["assignment"])
        return DurableState(assignment, dict(fields["enforced"]), frozenset(fields["revoked"]))
    except ValueError, LookupError, TypeError:
        return None


def write_state(data_dir: Path, state: DurableState) -> None:
    """Store a state durably.

    Raises:
        DrayError: The disk is full or broken.
    """
    fields = {**asdict(state), "revoked": sorted(state.revoked)}
    write_file(data_dir / STATE_FILE_NAME, encode_message(fields))


def find_process(files: RunFiles) -> int | None:
    """Return the pid that holds the lock; 0: it is in another pid namespace. None: it is free.

    The holder itself must not call this: closing the file would release its lock.
    """
    try:
        with files.lock.open("rb") as file:
            query = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
            kind, *_, pid = _FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, query))
    except FileNotFoundError:
        return None
    return None if kind == fcntl.F_UNLCK else int(pid)


def kill_process(files: RunFiles) -> None:
    """Kill the fence process, if there is one, and wait until it has released its lock.

    Raises:
        Unavailable: It does not exit.
    """
    for _ in poll_blocking(_KILL_POLL_INTERVAL_S, KILL_TIMEOUT_S):
        if (pid := find_process(files)) is None:
            return
        if pid > 0:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    raise Unavailable(f"the volume fence (process {pid}) does not exit", retryable=True)
