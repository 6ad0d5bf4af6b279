"""Dataclasses for the API's responses and stream messages, named as in the protobuf schema.

They are generated from the responses of `cluster.proto` and the messages that those use, except
specs and state, which are in `dray.model`. Only `dray.convert` needs protobuf's own classes.
"""

import lazy_loader

# A command needs only a few of these classes, and defining one takes half a millisecond.
# The names are listed in `__init__.pyi`; each is imported on first use.
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
