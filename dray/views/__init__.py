"""Dataclasses for the API's responses and stream messages, named as in the protobuf schema.

They mirror the responses of `cluster.proto`, and the messages that it uses from `stream.proto` and
`node.proto`, as `dray.model` mirrors specs and state. Only `dray.convert` needs the generated
classes.
"""

import lazy_loader

# A command needs only a few of these classes, and defining one takes half a millisecond.
# The names are listed in `__init__.pyi`; each is imported on first use.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
