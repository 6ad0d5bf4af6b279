"""Replaces production's variables and keys in the bundle of a preview's commit."""

from __future__ import annotations

import hmac
import posixpath
from dataclasses import replace

from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot


def build_preview_bundle(
    snapshot: Snapshot, sync: SyncRecord, bundle: ComposeBundle
) -> ComposeBundle:
    """Return a preview's bundle.

    Its variables take the place of production's env files, which a service may mount or copy.
    """
    assert sync.preview is not None
    parent = snapshot.syncs.get(sync.preview.parent)
    named = set(map(posixpath.normpath, parent.spec.env_files if parent else ()))
    own = list(map(posixpath.normpath, sync.spec.env_files))

    def is_hidden(path: str) -> bool:
        return path not in own and (path in named or posixpath.basename(path) == ".env")

    contents = {file.path: file.content for file in bundle.files}
    content = b"\n".join(contents.get(path, b"") for path in own)
    files = tuple(replace(f, content=content) if is_hidden(f.path) else f for f in bundle.files)
    # A build reads git's objects, so it can get only one of the files.
    stand_ins = [entry for entry in bundle.entries if entry.path in own[-1:]]
    entries = tuple(
        replace(source, path=entry.path)
        for entry in bundle.entries
        for source in (stand_ins if is_hidden(entry.path) else (entry,))
    )
    return replace(
        bundle,
        files=files,
        entries=entries,
        env_files=sync.spec.env_files or ("/dev/null",),
        variables={"DRAY_PREVIEW": sync.preview.label},
        preview_label=sync.preview.label,
        preview_seed=hmac.digest(sync.salt, b"secrets", "sha256"),
    )
