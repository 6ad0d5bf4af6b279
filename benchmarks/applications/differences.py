"""Lists what the comparison accepts. The migration guide's list is generated from this."""

from __future__ import annotations

import enum


class Difference(enum.Enum):
    """An accepted result, with its description in Markdown."""

    FAILOVER_LOSS = (
        "**A failover loses the last writes** of a node that has lost power, and the jobs that "
        "were queued with them. dray reports how many seconds are lost, and that is never more "
        "than the `--volume-loss` that you have set. Compose keeps them, but is down until its "
        "server returns."
    )
    PAUSE = (
        "**A service pauses while dray takes it over, moves it or first replicates its data.** "
        "Requests can fail meanwhile, but no acknowledged write is lost."
    )
    DIRECTORY_ELSEWHERE = (
        "**A job on the server can read `./path` only while the data is there.** After a move or "
        "a failover, the directory is "
        "[marked as retired](local-directories.md#keep-using-a-servers-directory). A project that "
        "was first deployed from another computer has no such directory; use `dray volume cp`."
    )
    UNSEEN_ERRORS = (
        "**A release that keeps running and responds with errors counts as working**, unless a "
        "health check or a [route](https.md) shows dray the errors. Compose does not notice them "
        "either."
    )


def format_differences() -> str:
    """Return the list for the migration guide."""
    return "".join(f"- {difference.value}\n" for difference in Difference)
