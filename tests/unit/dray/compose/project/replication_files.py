"""Builds Compose files with replicated volumes."""

from __future__ import annotations

COPIES, EVERY = "volumes.data.x-dray.copies", "volumes.data.x-dray.every"
LOSS = "services.db.x-dray.volume_loss"


def build_file(keys="copies: 2", loss="1m", volume="", db="", mount="", app="", logs=""):
    """Return a file in which db mounts the volume data."""
    return (
        "services:\n"
        f"  db: {{image: postgres, volumes: ['data:/var/lib/postgresql/data', {mount}],\n"
        f"    x-dray: {{volume_loss: {loss}}}, {db}}}\n"
        f"  app: {{image: app, {app}}}\n"
        f"volumes:\n  data: {{x-dray: {{{keys}}}, {volume}}}\n  logs: {{{logs}}}\n"
    )
