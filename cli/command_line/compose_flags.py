"""Explains flags of `docker compose` that dray does not have."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

__all__ = ["hint_for_unknown_flags"]

_GRACE_PERIOD_HINT: Final = (
    "`stop_grace_period` in the file sets how long a container may take to stop"
)
_FOLLOW_LOGS_HINT: Final = "`dray logs -f` shows the output of services"
_REPLICA_INDEX_HINT: Final = "write SERVICE.N for one replica of a service"
_RUN_PORTS_HINT: Final = "`dray run` publishes no ports; `dray port` shows those of services"
_TASK_STATES_HINT: Final = "`dray ps --format json` has the state of every task"

# By command; "" holds the global flags. The flag "" is the fallback for all others.
_HINTS_BY_VERB_AND_FLAG: Final[Mapping[str, Mapping[str, str]]] = {
    "": {
        "--ansi": "NO_COLOR=1 turns colours off",
        "--dry-run": "`dray up --dry-run` shows what would be done",
        "--progress": "progress is only drawn on terminals",
    },
    "cp": {"--index": _REPLICA_INDEX_HINT},
    "down": {
        "--rmi": "images stay on the nodes until `dray system prune --all`",
        "-t": _GRACE_PERIOD_HINT,
    },
    "exec": {
        "-d": "dray exec SERVICE sh -c 'COMMAND >/dev/null 2>&1 &'",
        "--detach": "dray exec SERVICE sh -c 'COMMAND >/dev/null 2>&1 &'",
    },
    "logs": {"--index": _REPLICA_INDEX_HINT},
    "ps": {
        "--filter": _TASK_STATES_HINT,
        "--services": "`dray config --services` names those of the file",
        "--status": _TASK_STATES_HINT,
    },
    "restart": {"-t": _GRACE_PERIOD_HINT},
    "run": {
        "--publish": _RUN_PORTS_HINT,
        "--service-ports": _RUN_PORTS_HINT,
        "-P": _RUN_PORTS_HINT,
        "-v": "a run has the volumes of its service; add others to the file",
        "--volume": "a run has the volumes of its service; add others to the file",
    },
    "stop": {"-t": _GRACE_PERIOD_HINT},
    "up": {
        "--attach": _FOLLOW_LOGS_HINT,
        "--no-recreate": "tasks that have not changed stay as they are",
        "--no-start": "`--scale SERVICE=0` keeps a service without containers",
        "-t": _GRACE_PERIOD_HINT,
    },
}


def hint_for_unknown_flags(verb: str, unknown: Sequence[str]) -> str:
    """Return a hint for flags that a command does not have.

    Args:
        verb: The command; empty for flags that precede it.
        unknown: The unrecognized flags; the first that has a hint wins.
    """
    known = _HINTS_BY_VERB_AND_FLAG.get(verb, {})
    hints = (known.get(flag.partition("=")[0]) for flag in unknown)
    other = known.get("", f"see `{f'dray {verb}'.rstrip()} --help`")
    return next(filter(None, hints), other)
