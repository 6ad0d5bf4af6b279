"""Gives the bundle of a preview's commit its own variables and keys."""

from __future__ import annotations

import hmac
from dataclasses import replace

from dray.scheduler.features.projects.compose.bundle import ComposeBundle
from dray.scheduler.store.core.records import SyncRecord
from dray.scheduler.store.core.snapshot import Snapshot


def build_preview_bundle(
    snapshot: Snapshot, sync: SyncRecord, bundle: ComposeBundle
) -> ComposeBundle:
    """Return a preview's bundle."""
    assert sync.preview is not None
    parent = snapshot.syncs.get(sync.preview.parent)
    return replace(
        bundle,
        env_files=sync.spec.env_files or ("/dev/null",),
        variables={"DRAY_PREVIEW": sync.preview.label},
        preview_label=sync.preview.label,
        preview_seed=hmac.digest(sync.salt, b"secrets", "sha256"),
        production_env_files=parent.spec.env_files if parent else (),
    )
