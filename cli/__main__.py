"""The entry point of the `dray` command."""

from __future__ import annotations

import gc
import sys

from dray.cli import app

__all__ = ["main"]


def main() -> int:
    """Run the command of this process and return its exit status."""
    status = app.main()
    gc.freeze()  # about to exit: a last garbage collection costs as much as importing gRPC
    return status


if __name__ == "__main__":
    sys.exit(main())
