# The public names of this package. Type checkers read this file, and so does `__init__.py`.

from .conversion import ConversionResult as ConversionResult
from .conversion import to_project as to_project
from .reader import CanonicalView as CanonicalView
