"""Keeps the names that earlier releases exported here; new code calls `DaemonSettings.load`."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

__all__ = ["LoadedSettings", "Secret", "SettingsProcess"]


class LoadedSettings(SimpleNamespace):
    """Deprecated: the values of settings, by name."""


@dataclass(frozen=True, slots=True)
class Secret:
    """Deprecated: a secret string, like pydantic's `SecretStr`."""

    value: str = field(repr=False)

    def get_secret_value(self) -> str:
        """Return the string."""
        return self.value


class SettingsProcess:
    """Deprecated: loads the settings class `name` of `module`, in this process."""

    def __init__(self, module: str, name: str, arguments: Sequence[str]) -> None:
        self._module, self._name, self._arguments = module, name, arguments

    def result(self) -> Any:
        """Return the settings, or raise what `DaemonSettings.load` raises."""
        return getattr(importlib.import_module(self._module), self._name).load(self._arguments)
