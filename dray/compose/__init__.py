"""Loads Compose files into a normalised project, reporting each problem with its position.

`load` is pure: it reads files only through the `FileSystem` it is given, and takes the environment
as a value.
"""

from typing import TYPE_CHECKING

from dray.lazy import importing as _importing

if TYPE_CHECKING:
    from dray.compose.loading import load
    from dray.compose.types import (
        COMPOSE_BYTES_MAX,
        PROBLEMS_MAX,
        Build,
        FileSystem,
        Loaded,
        LoadRequest,
        Position,
        Problem,
        Rejected,
    )

__all__ = [
    "COMPOSE_BYTES_MAX",
    "PROBLEMS_MAX",
    "Build",
    "FileSystem",
    "LoadRequest",
    "Loaded",
    "Position",
    "Problem",
    "Rejected",
    "load",
]

# The scheduler uses some checks of this package, and never loads a file.
__getattr__ = _importing(
    __name__,
    {"loading": ("load",), "types": [name for name in __all__ if name != "load"]},
)
