"""The dray library: the cluster data model, units, names and errors.

Heavy modules are imported separately, so that importing `dray` takes only milliseconds:
`dray.compose` (the Compose loader), `dray.convert` (model to protobuf and back) and `dray.tls`
(gRPC channels and servers).
"""

from dray.errors import DrayError, ErrorCode

__all__ = ["DrayError", "ErrorCode", "__version__"]

__version__ = "0.1.0.dev0"

# Modules that earlier releases had directly in this package stay importable by their old names.
__path__.append(f"{__path__[0]}/_deprecated")
