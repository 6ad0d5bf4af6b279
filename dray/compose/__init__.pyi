# The public names of this package. Type checkers read this file, and so does `__init__.py`.

from .loading import load as load
from .results import Build as Build
from .results import Loaded as Loaded
from .results import Rejected as Rejected
from .types import COMPOSE_BYTES_MAX as COMPOSE_BYTES_MAX
from .types import PROBLEMS_MAX as PROBLEMS_MAX
from .types import FileSystem as FileSystem
from .types import LoadRequest as LoadRequest
from .types import Position as Position
from .types import Problem as Problem
from .types import SecretResolver as SecretResolver
