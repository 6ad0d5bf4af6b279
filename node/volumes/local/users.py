"""Finds the user that a created container will run as, in the way that Docker does."""

from __future__ import annotations

import io
import tarfile
from typing import Final

from dray.errors import FailedPrecondition, NotFound
from dray.node.runtime.interface import Runtime

_ARCHIVE_BYTES_MAX: Final = 1_048_576  # of /etc/passwd or /etc/group
_ID_DIGITS_MAX: Final = 10


async def find_container_user(runtime: Runtime, container_id: str) -> tuple[int, int] | None:
    """Return the ids of a container's user and group; None: it is root, or its image lacks it."""
    setup = await runtime.read_setup(container_id)
    uid, _, gid = (setup.spec.user if setup else "").partition(":")
    if uid in ("", "0", "root"):
        return None
    if not (uid.isdecimal() and gid):
        fields = await _look_up(runtime, container_id, "/etc/passwd", uid)
        uid, gid = (fields[2], gid or fields[3]) if fields else (uid, gid or "0")
    if not gid.isdecimal() and (fields := await _look_up(runtime, container_id, "/etc/group", gid)):
        gid = fields[2]
    are_numbers = all(text.isdecimal() and len(text) <= _ID_DIGITS_MAX for text in (uid, gid))
    return (int(uid), int(gid)) if are_numbers and int(uid) else None


async def _look_up(runtime: Runtime, container_id: str, path: str, wanted: str) -> list[str]:
    """Return the fields of the line with a name or an id; empty: there is none."""
    data = bytearray()
    try:
        async with runtime.read_archive(container_id, path, follow_link=True) as chunks:
            async for chunk in chunks:
                data += chunk
                if len(data) > _ARCHIVE_BYTES_MAX:
                    return []
        with tarfile.open(fileobj=io.BytesIO(data), mode="r:") as archive:
            member = archive.next()
            file = archive.extractfile(member) if member and member.isfile() else None
            text = file.read(_ARCHIVE_BYTES_MAX).decode(errors="replace") if file else ""
    except NotFound, FailedPrecondition, tarfile.TarError:  # no such file, or no start either
        return []
    rows = (line.split(":") for line in text.splitlines())
    return next((row for row in rows if len(row) >= 4 and wanted in (row[0], row[2])), [])
