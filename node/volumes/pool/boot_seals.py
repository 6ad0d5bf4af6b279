"""Restores the seals that a reboot has removed, before the server's jobs start. Functions block.

systemd runs this module early in a boot, and the node daemon calls it when it starts. It needs
neither the engine nor the network.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Final

from dray.daemon.failures import log_failure
from dray.daemon.log import Logger, get_logger
from dray.errors import DrayError
from dray.node.runtime.docker.core.moved_volumes import MOVED_TEXT
from dray.node.settings import NodeSettings
from dray.node.system.files import lock_directory
from dray.node.volumes.pool import host_files, host_records, seals
from dray.utils.atomic_files import write_file

_ENGINE_VOLUMES_FILE: Final = "engine-volumes"  # in the data directory
_DEFAULT_DATA_DIRECTORY: Final = Path("/var/lib/dray/node")


def record_engine_volumes(data_directory: Path, mount_point: str) -> None:
    """Store where the engine keeps its volumes, given the real path of one volume's files."""
    write_file(data_directory / _ENGINE_VOLUMES_FILE, os.fsencode(Path(mount_point).parents[1]))


def restore_seals(data_directory: Path, log: Logger) -> None:
    """Seal the retired paths and the markers of moved volumes; failures are only logged."""
    try:
        lock = lock_directory(data_directory)
    except DrayError, OSError:  # this is no node yet, or a daemon runs and may be returning data
        return
    try:
        with log_failure(log, "retired paths not sealed", OSError):
            _seal_retired_paths(data_directory, log)
        with log_failure(log, "moved volumes not sealed", OSError):
            _seal_markers(data_directory, log)
    finally:
        os.close(lock)


def _seal_retired_paths(data_directory: Path, log: Logger) -> None:
    root = data_directory / host_records.DIRECTORIES_DIRECTORY
    for record in host_records.read_records(root, log).values():
        with log_failure(log, "retired path not sealed", DrayError, OSError):
            if record.is_retired and os.path.lexists(host_files.locate_seal_note(record)):
                host_files.seal(record)


def _seal_markers(data_directory: Path, log: Logger) -> None:
    if not (file := data_directory / _ENGINE_VOLUMES_FILE).exists():
        return
    # The engine's own file says what is a marker, so no record of dray's can be out of date.
    for options in Path(os.fsdecode(file.read_bytes())).glob("*/opts.json"):
        with log_failure(log, "moved volume not sealed", OSError):
            path = str(options.with_name("_data"))
            is_open = MOVED_TEXT.encode() in options.read_bytes() and not seals.is_sealed(path)
            if is_open and not os.listdir(path):
                seals.seal(path)


def main() -> None:
    """Restore the seals of this host's node."""
    data_directory = _DEFAULT_DATA_DIRECTORY
    with contextlib.suppress(DrayError):  # a wrong setting stops the daemon, but not the jobs
        data_directory = NodeSettings.load([]).data_dir
    restore_seals(data_directory, get_logger("node"))


if __name__ == "__main__":
    main()
