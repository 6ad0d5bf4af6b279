"""Reads this host's distribution, and words remedies for it."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Final

from dray.machine.core.capabilities import CAPABILITIES

_OS_IDS_MAX: Final = 8


def read_os_ids(root: Path = Path("/")) -> tuple[str, ...]:
    """Return `ID` of os-release, then the words of `ID_LIKE`; "linux" without them. Blocks."""
    text = ""
    for name in ("etc/os-release", "usr/lib/os-release"):
        with contextlib.suppress(OSError):  # the file is optional
            text = text or (root / name).read_text(errors="replace")
    fields = dict(re.findall(r"""^(ID|ID_LIKE)=["']?([^"'\n]{0,200})""", text, re.MULTILINE))
    ids = (*fields.get("ID", "").split(), *fields.get("ID_LIKE", "").split())
    return ids[:_OS_IDS_MAX] or ("linux",)


def describe_remedy(name: str) -> str:
    """Return how this host gets a capability. Blocks."""
    row = CAPABILITIES.get(name)
    return row.describe_remedy(read_os_ids()) if row else f"install {name}"
