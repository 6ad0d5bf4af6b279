"""Defines the command with which a dashboard opens a shell in a container."""

from __future__ import annotations

from typing import Final

SHELL_COMMAND: Final = ("sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")
