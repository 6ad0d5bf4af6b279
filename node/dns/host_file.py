"""Reads the host's resolv.conf."""

from __future__ import annotations

from pathlib import Path
from typing import Final

RESOLV_CONF_BYTES_MAX: Final = 65_536


def read_resolv_conf(path: Path) -> str:
    """Return the start of the file. A missing file reads as empty, as in C libraries."""
    try:
        with path.open("rb") as file:
            return file.read(RESOLV_CONF_BYTES_MAX).decode("utf-8", "replace")
    except OSError:  # the file is optional
        return ""
