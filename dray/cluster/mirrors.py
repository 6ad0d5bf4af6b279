"""Names the mirrors of a server's read-only directory, and compares its content with a checkout."""

from __future__ import annotations

import json
from hashlib import sha256

from dray.cluster.directories import EntryKind, Manifest
from dray.cluster.litter import is_litter
from dray.model import BindOptions, Mount, MountKind, ServerDirectory


def name_mirror(directory: ServerDirectory) -> str:
    """Return the name under which nodes keep a directory's versions, for all projects."""
    return _digest_place(directory)[:32]


def mount_server_directory(directory: ServerDirectory, bind: Mount) -> Mount:
    """Return the mount that takes the place of a read-only bind mount."""
    selinux = bind.bind.selinux if bind.bind else ""
    return Mount(
        MountKind.TMPFS,
        "",
        bind.target,
        read_only=True,
        bind=BindOptions(selinux=selinux) if selinux else None,
        # Stored specs have this digest, so leaving it out would replace their tasks.
        files_digest=_digest_place(directory),
        server_directory=directory,
    )


def digest_contents(manifest: Manifest) -> str:
    """Return a digest of the names and contents of a version's files and links, but no litter."""
    entries = (entry for entry in manifest.entries if entry.kind is not EntryKind.DIRECTORY)
    files = [(entry.path, entry.content) for entry in entries if not is_litter(entry.path)]
    return sha256(json.dumps(files).encode()).hexdigest()


def _digest_place(directory: ServerDirectory) -> str:
    return sha256(json.dumps([directory.node, directory.path]).encode()).hexdigest()
