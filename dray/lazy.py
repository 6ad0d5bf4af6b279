"""Provides lazy package exports: a submodule is imported when one of its names is first used.

A command needs only a few of the 150 model and view classes, and defining a class takes half a
millisecond.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterable, Mapping

__all__ = ["importing"]


def importing(package: str, homes: Mapping[str, Iterable[str]]) -> Callable[[str], object]:
    """Return the `__getattr__` of a package (PEP 562).

    Args:
        package: Its name.
        homes: Its public names, by the module below it that defines them.
    """
    home_of = {name: module for module, names in homes.items() for name in names}

    def find(name: str) -> object:
        """Import an exported name and cache it in the package."""
        if name not in home_of:
            raise AttributeError(f"module {package!r} has no attribute {name!r}", name=name)
        module = importlib.import_module(f"{package}.{home_of[name]}")
        value: object = getattr(module, name)
        setattr(sys.modules[package], name, value)
        return value

    return find
