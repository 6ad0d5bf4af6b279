"""Converts one bundle in a process of its own, which `loader` starts and talks to.

It reads the bundle, writes the project's name, reads the deployed project, and writes the result.
It may write an error at either point.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import resource
import sys
from pathlib import Path
from typing import Any, Final

from dray.access.secret_sources import SecretSources
from dray.api.v1 import spec_pb2
from dray.convert import error_to_proto, to_proto
from dray.errors import DrayError
from dray.model import ProjectSpec
from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.features.projects.compose.conversion import convert_bundle
from dray.scheduler.features.projects.compose.loader import (
    FRAME_HEADER,
    LOAD_TIMEOUT_S,
    WorkerFailure,
    build_limit_error,
)
from dray.utils.priority import BULK_NICENESS

MEMORY_BYTES_MAX: Final = 512 * 2**20
PROJECT_BYTES_MAX: Final = 4_000_000  # a dry run goes to the leader in one message


def main() -> None:
    """Serve one load."""
    os.nice(max(0, BULK_NICENESS - os.nice(0)))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a dump would hold secrets
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX,) * 2)
    resource.setrlimit(resource.RLIMIT_CPU, (int(LOAD_TIMEOUT_S),) * 2)  # if the scheduler dies
    with contextlib.suppress(OSError):  # without /proc, it inherits the daemon's score
        Path("/proc/self/oom_score_adj").write_text("1000", "ascii")
    try:
        _serve(_read_message())
    except DrayError as error:
        _write_message(WorkerFailure(error.code.value, error_to_proto(error).SerializeToString()))


def _serve(bundle: ComposeBundle) -> None:
    resolver = SecretSources.for_age_key(bundle.age_key) if bundle.age_key else None
    with contextlib.suppress(MemoryError):  # reported below
        loaded = convert_bundle(bundle, _fetch_deployed, resolver)
        if to_proto(loaded.project, spec_pb2.ProjectSpec).ByteSize() > PROJECT_BYTES_MAX:
            raise build_limit_error(f"{PROJECT_BYTES_MAX // 1_000_000} MB as a project")
        _write_message(loaded)
        return
    raise build_limit_error(f"{MEMORY_BYTES_MAX // 2**20} MiB of memory to load")


def _fetch_deployed(name: str) -> ProjectSpec:
    _write_message(name)
    deployed: ProjectSpec = _read_message()
    return deployed


def _read_message() -> Any:
    return pickle.load(sys.stdin.buffer)  # noqa: S301 - written by the scheduler


def _write_message(message: object) -> None:
    data = pickle.dumps(message)
    sys.stdout.buffer.write(FRAME_HEADER.pack(len(data)) + data)
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
