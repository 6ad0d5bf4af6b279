"""Streams files of a fetched commit as a tar archive, without a checkout.

Unlike `git archive`, it ignores `export-ignore` and `export-subst`, as a checkout does.
"""

from __future__ import annotations

import asyncio
import os
import tarfile
from collections.abc import AsyncGenerator, Sequence
from pathlib import Path
from typing import Final

from dray.cluster.commit_builds import (
    DIRECTORY_MODE,
    LFS_POINTER_PREFIX,
    LINK_MODE,
    SUBMODULE_MODE,
    TreeEntry,
)
from dray.errors import FailedPrecondition, Unavailable
from dray.scheduler.features.sync.git import GitLimits
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker

_CHUNK_BYTES: Final = 262_144
_LINK_BYTES_MAX: Final = 4_096
_IGNORE_HINT: Final = "list it in .dockerignore, or fetch it in the Dockerfile"


def check_entries(entries: Sequence[TreeEntry], limits: GitLimits) -> None:
    """Refuse what no archive can have; an image without a submodule's files could seem to work."""
    for entry in entries:
        if entry.mode == SUBMODULE_MODE:
            raise _refuse_entry(entry, "is a git submodule")
        if entry.mode == LINK_MODE and entry.size_bytes > _LINK_BYTES_MAX:
            raise _refuse_entry(entry, "is a link with too long a target")
    if sum(entry.size_bytes for entry in entries) > limits.context_bytes_max:
        raise FailedPrecondition(
            f"the contexts exceed {limits.context_bytes_max:,} bytes",
            hint="list large files in .dockerignore",
        )


async def stream_archive(
    git_directory: Path, entries: Sequence[TreeEntry], modified_unix_s: float, limits: GitLimits
) -> AsyncGenerator[bytes]:
    """Yield the archive of some entries.

    Args:
        modified_unix_s: Differs for each build, since BuildKit takes a file with a known size and
            time for unchanged.

    Raises:
        FailedPrecondition: A file is in Git LFS.
        Unavailable: Git has failed.
    """
    argv = (
        "prlimit",
        f"--data={limits.memory_bytes_max}",
        "--core=0",
        "git",
        "cat-file",
        "--batch",
    )
    environment = {
        "PATH": os.pathsep.join(os.get_exec_path()),
        "GIT_DIR": os.fspath(git_directory),
        "GIT_CONFIG_NOSYSTEM": "1",
    }
    pending = bytearray()
    try:
        command = await asyncio.to_thread(wrap_as_helper, argv)
        async with await Worker.start(command, env=environment) as git:
            git.stdin.write("".join(f"{e.blob_id}\n" for e in entries if e.blob_id).encode())
            for entry in entries:
                async for piece in _read_member(git.stdout, entry, modified_unix_s):
                    pending += piece
                    if len(pending) >= _CHUNK_BYTES:
                        yield pending.take_bytes()
    except (OSError, asyncio.IncompleteReadError) as error:
        raise Unavailable("the leader's git cannot read the commit's files") from error
    yield bytes(pending) + bytes(2 * tarfile.BLOCKSIZE)


async def _read_member(
    batch: asyncio.StreamReader, entry: TreeEntry, modified_unix_s: float
) -> AsyncGenerator[bytes]:
    """Yield an entry's header and content; `batch` is at the start of its blob, if it has one."""
    member = tarfile.TarInfo(entry.path)
    member.mtime, member.mode = modified_unix_s, 0o755
    if entry.mode == DIRECTORY_MODE:
        member.type = tarfile.DIRTYPE
        yield member.tobuf()
        return
    if await batch.readline() != f"{entry.blob_id} blob {entry.size_bytes}\n".encode():
        raise asyncio.IncompleteReadError(b"", entry.size_bytes)
    start = await batch.readexactly(min(entry.size_bytes, _CHUNK_BYTES))
    if entry.mode == LINK_MODE:
        member.type, member.linkname = tarfile.SYMTYPE, start.decode(errors="surrogateescape")
        yield member.tobuf()
    elif start.startswith(LFS_POINTER_PREFIX):
        raise _refuse_entry(entry, "is stored in Git LFS")
    else:
        member.size, member.mode = entry.size_bytes, int(entry.mode, 8) & 0o755
        yield member.tobuf() + start
        for offset in range(len(start), member.size, _CHUNK_BYTES):
            yield await batch.readexactly(min(member.size - offset, _CHUNK_BYTES))
        yield bytes(-member.size % tarfile.BLOCKSIZE)
    await batch.readexactly(1)  # a line feed


def _refuse_entry(entry: TreeEntry, reason: str) -> FailedPrecondition:
    text = f"{entry.path} in the build's context {reason}, which a sync does not support"
    return FailedPrecondition(text, hint=_IGNORE_HINT)
