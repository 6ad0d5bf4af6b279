"""The entry point of the `dray` command."""

from __future__ import annotations

import gc
import sys

from dray.cli import app


def main() -> int:
    """Run the command of this process and return its exit status."""
    if sys.argv[1:3] == ["node", "run"]:  # singleton leases run out during every import
        from dray.utils.priority import raise_daemon_priority

        raise_daemon_priority()
    status = app.main()
    gc.freeze()  # about to exit: a last garbage collection costs as much as importing gRPC
    return status


if __name__ == "__main__":
    sys.exit(main())
