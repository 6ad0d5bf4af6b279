"""Keeps the names that earlier releases exported here; new code calls `DaemonSettings.load`."""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from dray.daemon.setting_types import Secret

__all__ = ["LoadedSettings", "Secret", "SettingsProcess"]


class LoadedSettings(SimpleNamespace):
    """Deprecated: the values of settings, by name."""


class SettingsProcess:
    """Deprecated: loads the settings class `name` of `module`, in this process."""

    def __init__(self, module: str, name: str, arguments: Sequence[str]) -> None:
        self._module, self._name, self._arguments = module, name, arguments

    def result(self) -> Any:
        """Return the settings, or raise what `DaemonSettings.load` raises."""
        return getattr(importlib.import_module(self._module), self._name).load(self._arguments)
