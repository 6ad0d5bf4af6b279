"""Reads what earlier releases have left on a node, so that other modules know one form only.

Each rule is applied where a file is decoded, or once when the daemon starts. All stored files have
format 1. Functions that take a path block.

These rules stand elsewhere, because they need facts that arrive later:

- `volumes/pool/host_paths.py`, `_import_legacy`: only the leader's question names an adopted path.
- `volumes/local/directories.py`, `locate`: so does it for a file that was linked without a record.
- `agent/agent.py`: a task without `service_revision` gets it from the next assignment.
- `agent/core/adoption.py`: a container that was created ahead of its attempt is left out.
- `agent/core/anonymous_volumes.py`: a volume that Docker created gets labels from its container.
- `features/volumes/backups/save.py`: a backup without the tag `size` is measured in its repository.

These are clean-ups of the kernel's state, each a part of its adapter:

- `network/linux/bridge_ports.py` detaches the BPF programs of the former fast path.
- `network/core/forward_rules.py` removes dray's rules from `DOCKER-USER`.
- `volumes/pool/host_mounts.py`, `isolate_engine_mounts`, protects the disks below in-place volumes.

Records that are decoded straight into a dataclass need no rule: a later field has a default there.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.convert.node_messages import log_lines_from_bytes
from dray.model import SlotKey
from dray.names import TaskId, is_id
from dray.node.runtime.interface import LogChunk, LogStream
from dray.node.system.files import read_file
from dray.utils import strict_path

# ---- missing keys --------------------------------------------------------------------------------

_CONFIG_DEFAULTS: Final = {"mesh_peers": (), "networks": ()}
_NETWORK_DEFAULTS: Final = {"public_keys": (), "closed_ports": ()}
_PEER_DEFAULTS: Final = {"public_keys": (), "hosts": ()}
_PORT_CHECK_DEFAULTS: Final = {"has_stood_by": False}
_TASK_DEFAULTS: Final = {
    "remark": "",
    "restarts_total": 0,
    "oom_kills_total": 0,
    "short_runs_s": (),
    "service_revision": 0,
    "interruption": "",
    "number_offset": 0,
    "earlier_start_unix_s": 0.0,
    "log_starts_unix_s": (0.0, 0.0),
    "has_run_well": False,
    "was_healthy": False,
    "is_kept": False,
    "is_stopped_by_user": False,
}


def complete_config(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `config.json` with those that it lacks."""
    return {**_CONFIG_DEFAULTS, **fields}


def complete_network(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of `network.json` with those that it and its peers lack."""
    peers = [{**_PEER_DEFAULTS, **peer} for peer in fields["peers"]]
    return {**_NETWORK_DEFAULTS, **fields, "peers": peers}


def complete_task(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return the fields of a task in `tasks.json` with those that it lacks."""
    task = {**_TASK_DEFAULTS, **fields}
    if "ports" in task:
        task["ports"] = {**_PORT_CHECK_DEFAULTS, **task["ports"]}
    return task


# ---- job logs in outputs/ ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class JobOutput:
    """The log of a job's removed container, from before the archive. It has at least one chunk."""

    slot: SlotKey
    attempt: int
    task_id: TaskId
    chunks: list[LogChunk]
    removed_unix_s: float


def list_job_outputs(data_directory: Path) -> list[Path]:
    """Return the files of such logs, which are named `PROJECT~SERVICE~SLOT~ATTEMPT~TASK`."""
    return list(data_directory.glob("outputs/*~*"))


def read_job_output(path: Path) -> JobOutput:
    """Read one of `list_job_outputs`.

    Raises:
        OSError, DrayError, ValueError: It is unreadable or incomplete.
    """
    project, service, slot, attempt, task_id = path.name.split("~")
    chunks = [
        LogChunk(LogStream[line.stream.name], line.unix_ns, line.line, line.is_partial)
        for line in log_lines_from_bytes(read_file(path) or b"")
        if line.stream is not None
    ]
    if not chunks or not is_id(task_id):
        raise ValueError("it is incomplete")
    key = SlotKey(project, service, int(slot))
    return JobOutput(key, int(attempt), TaskId(task_id), chunks, path.stat().st_mtime)


# ---- markers of adopted paths --------------------------------------------------------------------
# A marker has the name of today's record with another suffix, and contains only the volume's name.
# The path itself is only hashed into the file's name.

_MARKER_SUFFIXES: Final = (".in-place", ".left")


def list_marked_in_place_volumes(root: Path) -> set[str]:
    """Return the in-place volumes that have a marker below the directory of all projects."""
    markers = strict_path.glob(root, "*/adopted/*.in-place")
    return {marker.read_text(errors="replace") for marker in markers}


def read_marker_unix_s(record_file: Path) -> float:
    """Return when a path was last known to be the data; 0: it has no marker."""
    for suffix in _MARKER_SUFFIXES:
        with contextlib.suppress(FileNotFoundError):
            return record_file.with_suffix(suffix).stat().st_mtime
    return 0.0


def remove_markers(record_file: Path) -> None:
    """Remove the markers of a path, so that it is not recorded again."""
    for suffix in _MARKER_SUFFIXES:
        record_file.with_suffix(suffix).unlink(missing_ok=True)


# ---- systemd units -------------------------------------------------------------------------------


def has_incomplete_units(root: Path) -> bool:
    """Return whether systemd runs the node, and lacks something that `dray join` installs today.

    The unit for seals stands for all later settings: it came last, and is written with them.
    """
    units = root / "etc/systemd/system"
    if not (root / "run/systemd/system").is_dir() or not (units / "dray-node.service").is_file():
        return False
    is_set_up_by_dray = (root / "etc/dray/node.toml").exists()
    lacks_docker_api = is_set_up_by_dray and not (units / "dray-docker-api.service").exists()
    return lacks_docker_api or not (units / "seal-dray-paths.service").exists()
