"""Suggests the dray equivalent of commands from other tools that dray does not have.

Covers `docker compose`, `docker service`, `docker stack` and `kubectl`, matched by one or two
words.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

__all__ = ["suggest_equivalent"]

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
