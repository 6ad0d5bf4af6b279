"""Imports numpy lazily, when one of its names is first used.

It takes 15 MB, and only the leader needs it.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

__all__ = ["NDArray", "np", "preload_numpy"]  # mypy takes imported names for private


class _LazyNumpy:
    """A proxy for numpy that caches each attribute on first use."""

    def __getattr__(self, name: str) -> object:
        value: object = getattr(importlib.import_module("numpy"), name)
        setattr(self, name, value)
        return value


if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray
else:
    np = _LazyNumpy()
    NDArray = None  # for annotations alone


def preload_numpy() -> None:
    """Import numpy now, so that the first plan does not wait for it."""
    importlib.import_module("numpy")
