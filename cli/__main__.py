"""The entry point of the `dray` command."""

from __future__ import annotations

import atexit
import gc
import os
import sys


def main() -> int:
    """Run the command of this process and return its exit status."""
    if sys.platform.startswith("win"):
        sys.stderr.write(
            "dray: native Windows is not supported; use WSL: run `wsl --install`, "
            "and install dray inside it\n"
        )
        return 1
    gc.disable()  # until the command is known: imports leave little garbage
    from dray.cli import app  # it needs modules that Windows lacks

    if sys.argv[1:3] == ["node", "run"]:  # singleton leases run out during every import
        from dray.utils.priority import raise_daemon_priority

        raise_daemon_priority()
    elif sys.argv[1:2] not in (["scheduler"], ["daemon"], ["dev"]):
        # gRPC's core logs to standard error. Not in `os.environ`, which Compose files can read.
        os.putenv("GRPC_VERBOSITY", os.environ.get("GRPC_VERBOSITY", "NONE"))  # noqa: TID251 - gRPC's
        # On macOS, children start with fork(), where gRPC's handlers can abort them before exec().
        os.putenv("GRPC_ENABLE_FORK_SUPPORT", "0")
    statuses: list[int] = []
    atexit.register(_exit_at_once, statuses)  # first, so that it runs last
    statuses.append(app.main())
    return statuses[0]


def _exit_at_once(statuses: list[int]) -> None:
    """End a command that has returned, once its threads and all other exit handlers are done.

    Python would go on to free every module and object, which takes 5 % of a short command's time.
    """
    for status in statuses:
        try:
            for stream in filter(None, (sys.stdout, sys.stderr)):
                stream.flush()
        except OSError, ValueError:  # Python tries again, and reports it
            return
        os._exit(status)


if __name__ == "__main__":
    sys.exit(main())
