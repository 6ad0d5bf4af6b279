"""Suggests the dray equivalent of commands and flags from other tools that dray does not have.

Covers `docker compose`, `docker service`, `docker stack` and `kubectl`, matched by one or two
words.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

_DEPLOY_HINT: Final = "write a Compose file, then `dray up`"
_LIST_COMMANDS_HINT: Final = "`dray ps` lists what runs, `dray ls` projects, `dray node ls` nodes"
_STOP_HINT: Final = "`dray stop SERVICE` stops its containers and keeps the service"

_HINTS_BY_FOREIGN_COMMAND: Final[Mapping[str, str]] = {
    "apply": "`dray up -f FILE`",
    "attach": "`dray logs -f SERVICE` follows its output",
    "build": "`dray up --build` builds the images and deploys them",
    "create": "`dray up` creates services and starts them",
    "delete": "`dray down SERVICE` removes a service, `dray down` its project",
    "deploy": "`dray up`",
    "describe": "`dray explain SERVICE` shows its state, and why",
    "get": _LIST_COMMANDS_HINT,
    "df": "`dray system df` shows the disk space in use on the nodes",
    "image": "`dray images` lists those of all nodes, `dray system prune` frees space",
    "info": "`dray status` shows the state of the cluster",
    "inspect": "`dray explain SERVICE` shows its state, `dray ps --format json` has all details",
    "kill": "`dray restart SERVICE` replaces its containers, `dray stop SERVICE` stops them",
    "network": "networks are created with the services of a file: `dray up`",
    "pause": f"containers cannot be paused; {_STOP_HINT}",
    "prune": "`dray system prune` removes unused images",
    "pull": "`dray up` pulls missing images, and `dray up --pull` newer ones",
    "push": "`dray up --build` sends the images that it builds to the nodes",
    "rm": "`dray down SERVICE` removes a service, `dray down` its project",
    "rollback": "`dray revert SERVICE` returns to the revision before",
    "rollout": "`dray history SERVICE` lists revisions, `dray revert SERVICE` returns to one",
    "secret": "`secrets:` in a Compose file, then `dray up`",
    "secret ls": "`dray secrets ls`",
    "service": _LIST_COMMANDS_HINT,
    "service create": _DEPLOY_HINT,
    "service inspect": "`dray explain SERVICE` shows its state, `dray history` its revisions",
    "service logs": "`dray logs SERVICE`",
    "service ls": _LIST_COMMANDS_HINT,
    "service ps": "`dray ps SERVICE`",
    "service rm": "`dray down SERVICE`",
    "service rollback": "`dray revert SERVICE`",
    "service scale": "`dray scale SERVICE=REPLICAS`",
    "service update": "change the Compose file, then `dray up`; `dray restart` replaces tasks",
    "stack": (
        "`dray up`, `dray ls`, `dray ps` and `dray down` work on projects, as Docker does on stacks"
    ),
    "stack config": "`dray config -f FILE`",
    "stack deploy": "`dray up -f FILE -p STACK`",
    "stack ls": "`dray ls`",
    "stack ps": "`dray ps -p STACK`",
    "stack rm": "`dray down -p STACK`",
    "stack services": "`dray ps -p STACK`",
    "stats": "`dray top` shows CPU and memory use of nodes and tasks",
    "swarm": "`dray init` creates a cluster; `dray join` and `dray leave` add and remove nodes",
    "swarm init": "`dray init`",
    "swarm join": "`dray join`",
    "swarm join-token": "`dray token`",
    "swarm leave": "`dray leave`",
    "taint": "`dray node taint NODE KEY=VALUE:EFFECT`",
    "unpause": "`dray start SERVICE` starts what was stopped",
    "update": "change the Compose file, then `dray up`",
    "volumes": "`dray volume ls`",
    "wait": "`dray up` waits for jobs; `dray logs -f SERVICE` exits with the job",
}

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


def suggest_equivalent(word: str, behind: Sequence[str]) -> tuple[str, str]:
    """Return the matched command and its dray equivalent, which is empty if none is known.

    Args:
        word: The unknown command.
        behind: The arguments that follow it.
    """
    both = f"{word} {behind[0]}" if behind else word
    return (
        (both, _HINTS_BY_FOREIGN_COMMAND[both])
        if both in _HINTS_BY_FOREIGN_COMMAND
        else (word, _HINTS_BY_FOREIGN_COMMAND.get(word, ""))
    )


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
