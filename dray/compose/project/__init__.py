"""Converts a canonical Compose config to a `ProjectSpec`, through `to_project`."""

import lazy_loader

# The names are listed in `__init__.pyi`; each is imported on first use.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
