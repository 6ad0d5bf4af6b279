"""The data model shared by the CLI, the scheduler and the nodes.

Frozen dataclasses for desired state, assignments and observed state.

Every type is immutable, hashable and free of I/O. Names of quantities end in their unit.
`dray.convert` converts them to protobuf and back.
"""

import lazy_loader

# A command needs only a few of these classes, and defining one takes half a millisecond.
# The names are listed in `__init__.pyi`; each is imported on first use.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
