"""The dray library: `connect` gives a client of a cluster, whose `up` deploys Compose files.

Heavy modules are imported separately, so that importing `dray` takes only milliseconds:
`dray.compose` (the Compose loader), `dray.convert` (model to protobuf and back) and `dray.tls`
(gRPC channels and servers).
"""

from dray.errors import (
    DeployFailed,
    DeployRolledBack,
    DeployTimedOut,
    DrayError,
    ErrorCode,
    InvalidCompose,
)

__all__ = [
    "DeployFailed",
    "DeployRolledBack",
    "DeployTimedOut",
    "DrayError",
    "ErrorCode",
    "InvalidCompose",
    "__version__",
    "connect",
    "connect_async",
]

__version__ = "0.1.0.dev0"


def __getattr__(name: str) -> object:
    """Import `connect` and `connect_async`, which need gRPC, on first use."""
    if name not in ("connect", "connect_async"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import importlib

    return getattr(importlib.import_module("dray.deploy.connecting"), name)
