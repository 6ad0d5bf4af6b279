"""Reads the files that systemd's `EnvironmentFile` names."""

from __future__ import annotations

from pathlib import Path

from dray.errors import InvalidRequest
from dray.utils.utf8 import NotUtf8, decode_text


def read_environment_file(file: Path) -> dict[str, str]:
    """Return a file's variables; none if it is missing or only root may read it. Blocks.

    Raises:
        InvalidRequest: It is not UTF-8.
    """
    try:
        text = decode_text(file.read_bytes())
    except OSError:  # it is optional; if only root may read it, systemd passes on its variables
        return {}
    except NotUtf8 as error:
        raise InvalidRequest(f"{file}: {error}") from None
    pairs = (line.strip().partition("=") for line in text.splitlines())
    return {
        name.strip(): value.strip().strip("\"'")
        for name, _, value in pairs
        if name and value and name[0] not in "#;"
    }
