"""Enters the network namespace of a container."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator


@contextlib.contextmanager
def enter_netns(path: str) -> Iterator[None]:
    """Run a block, which must not await, in a namespace; other threads stay where they are.

    Sockets that it opens and programs that it starts remain in that namespace.

    Raises:
        OSError: The namespace is gone, or the caller may not enter it.
    """
    with (
        open("/proc/thread-self/ns/net", "rb", buffering=0) as own,
        open(path, "rb", buffering=0) as other,
    ):
        os.setns(other, os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(own, os.CLONE_NEWNET)
