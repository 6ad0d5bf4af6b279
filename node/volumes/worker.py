"""The process that reads or writes a volume's files: `worker ACTION DIRECTORY UID GID [STAGING]`.

A process of its own keeps hashing and slow disks from delaying the daemon, and can be killed. Data
passes through standard input and output. A failure is a line of JSON on standard error.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from typing import IO

from dray.errors import DrayError, FailedPrecondition
from dray.node.volumes.directories import list_staging_directories
from dray.node.volumes.staging import swap_directories, unpack_and_verify
from dray.node.volumes.tree import (
    FileTree,
    find_extents,
    read_chunks,
    remove_tree,
    wrap_file_errors,
)
from dray.volume_archive.writer import ArchiveWriter


def write_archive(tree: FileTree, file: IO[bytes]) -> None:
    """Write all files of a tree as an archive."""
    writer = ArchiveWriter(file)
    for entry, descriptor in tree.walk():
        with wrap_file_errors("read", entry.path):
            extents = find_extents(descriptor, entry.size_bytes)
            writer.add(entry, extents, read_chunks(descriptor, extents))
    writer.finish()


def write_manifest(tree: FileTree, file: IO[bytes]) -> None:
    """Write a manifest's line for each file of a tree."""
    for entry, descriptor in tree.walk():
        with wrap_file_errors("read", entry.path):
            file.write(tree.add_digest(entry, descriptor).encode())
        if not entry.path:
            file.flush()  # a caller may only want to know that the volume can be read


def main(action: str, directory: str, uid: str, gid: str, staging: str = "") -> int:
    """Perform one action, and return the exit status."""
    offset = (int(uid), int(gid))
    try:
        match action:
            case "archive" | "manifest":
                write = write_archive if action == "archive" else write_manifest
                with FileTree(directory, offset) as tree:
                    write(tree, sys.stdout.buffer)
            case "stage":
                unpack_and_verify(sys.stdin.buffer, directory, staging, offset)
            case "swap":
                swap_directories(directory, staging)
            case "remove":
                remove_tree(directory)
            case _:
                assert action == "sweep"
                for leftover in list_staging_directories(directory):
                    remove_tree(leftover)
    except (DrayError, OSError) as error:
        failure = _find_root_cause(error)
        with contextlib.suppress(OSError):  # the daemon has closed the pipe
            print(json.dumps([failure.code.value, failure.message]), file=sys.stderr)
        return 1
    return 0


def _find_root_cause(error: DrayError | OSError) -> DrayError:
    """Return the error to report: on a full disk, closing a file fails after writing has."""
    if isinstance(error, DrayError):
        return error
    if isinstance(error.__context__, DrayError | OSError):
        return _find_root_cause(error.__context__)
    return FailedPrecondition(f"cannot access the volume's directory: {error.strerror or error}")


if __name__ == "__main__":
    os.umask(0o022)
    sys.exit(main(*sys.argv[1:]))
