"""Converts a canonical Compose config to a `ProjectSpec`, through `to_project`."""

from typing import TYPE_CHECKING

from dray.lazy import importing as _importing

if TYPE_CHECKING:
    from dray.compose.project.conversion import to_project
    from dray.compose.project.reader import CanonicalView
    from dray.compose.project.result import Projected

__all__ = ["CanonicalView", "Projected", "to_project"]

__getattr__ = _importing(
    __name__,
    {"conversion": ("to_project",), "reader": ("CanonicalView",), "result": ("Projected",)},
)
