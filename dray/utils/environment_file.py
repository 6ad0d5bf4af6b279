"""Reads the files that systemd's `EnvironmentFile` names."""

from __future__ import annotations

from pathlib import Path


def read_environment_file(file: Path) -> dict[str, str]:
    """Return a file's variables; none if it is missing or only root may read it. Blocks."""
    try:
        text = file.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:  # it is optional; if only root may read it, systemd passes on its variables
        return {}
    pairs = (line.strip().partition("=") for line in text.splitlines())
    return {
        name.strip(): value.strip().strip("\"'")
        for name, _, value in pairs
        if name and value and name[0] not in "#;"
    }
