"""Loads Compose files into a normalised project, reporting each problem with its position.

`load` is pure: it reads files only through the `FileSystem` it is given, and takes the environment
as a value.
"""

import lazy_loader

# The scheduler uses some checks of this package, and never loads a file.
# The names are listed in `__init__.pyi`; each is imported on first use.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
