# The public names of this package, for type checkers: `__init__.py` imports some on first use.

from .deploy.connecting import connect as connect
from .deploy.connecting import connect_async as connect_async
from .errors import DeployFailed as DeployFailed
from .errors import DeployRolledBack as DeployRolledBack
from .errors import DeployTimedOut as DeployTimedOut
from .errors import DrayError as DrayError
from .errors import ErrorCode as ErrorCode
from .errors import InvalidCompose as InvalidCompose

__version__: str
