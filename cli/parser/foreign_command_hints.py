"""Suggests the dray equivalent of commands and flags from other tools that dray does not have.

Covers `docker compose`, `docker service`, `docker stack` and `kubectl`, matched by one or two
words.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

_DEPLOY_HINT: Final = "write a Compose file, then `dray up`"
_LIST_COMMANDS_HINT: Final = "`dray ps` lists what runs, `dray ls` projects, `dray node ls` nodes"

_HINTS_BY_FOREIGN_COMMAND: Final[Mapping[str, str]] = {
    "apply": "`dray up -f FILE`",
    "attach": "`dray logs -f SERVICE` follows its output",
    "bridge": "dray runs Compose files without conversion: `dray up`",
    "commit": "run `docker commit` on the node; `dray ps -q SERVICE` prints the container's id",
    "delete": "`dray down SERVICE` removes a service, `dray down` its project",
    "deploy": "`dray up`",
    "describe": "`dray explain SERVICE` shows its state, and why",
    "export": "`dray cp SERVICE:/ -` writes a container's files as a tar archive",
    "get": _LIST_COMMANDS_HINT,
    "df": "`dray system df` shows the disk space in use on the nodes",
    "image": "`dray images` lists those of all nodes, `dray system prune` frees space",
    "info": "`dray status` shows the state of the cluster",
    "inspect": "`dray explain SERVICE` shows its state, `dray ps --format json` has all details",
    "prune": "`dray system prune` removes unused images",
    "publish": "keep the files in git; `dray sync` deploys them from there",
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
    "service update": "change the Compose file, then `dray up`; --force-recreate renews tasks",
    "stack": (
        "`dray up`, `dray ls`, `dray ps` and `dray down` work on projects, as Docker does on stacks"
    ),
    "stack config": "`dray config -f FILE`",
    "stack deploy": "`dray up -f FILE -p STACK`",
    "stack ls": "`dray ls`",
    "stack ps": "`dray ps -p STACK`",
    "stack rm": "`dray down -p STACK`",
    "stack services": "`dray ps -p STACK`",
    "swarm": "`dray init` creates a cluster; `dray join` and `dray leave` add and remove nodes",
    "swarm init": "`dray init`",
    "swarm join": "`dray join`",
    "swarm join-token": "`dray token`",
    "swarm leave": "`dray leave`",
    "taint": "`dray node taint NODE KEY=VALUE:EFFECT`",
    "update": "change the Compose file, then `dray up`",
}

_DIGESTS_HINT: Final = "`dray up` resolves tags to digests; `dray config --deployed` shows them"
_RESOLVED_CONFIG_HINT: Final = "the file is printed as it is deployed; see also --no-interpolate"

# For every command that lacks the flag.
_HINTS_BY_FLAG: Final = {
    "--all-resources": "only `dray config` takes it; nodes create what their containers use",
    "--ansi": "write it before the command",
    "--dry-run": "this command has no preview; `dray up --dry-run` previews a deployment",
    "--progress": "write it before the command",
}

# By command; "" holds the global flags. The flag "" is the fallback for all others.
_HINTS_BY_VERB_AND_FLAG: Final[Mapping[str, Mapping[str, str]]] = {
    "": {
        "--compatibility": "leave it out: `deploy:` always applies, and names keep their hyphens",
        "--no-ansi": "write `--ansi never`",
        "--parallel": "`deploy.update_config.parallelism` limits a service's updates",
        "--verbose": "`dray events` and `dray explain SERVICE` show what happens, and why",
    },
    "build": {
        "--builder": "set BUILDX_BUILDER",
        **dict.fromkeys(("--provenance", "--sbom"), "set it under `build:` in the file"),
        **dict.fromkeys(("--check", "--print", "-m", "--memory"), "use `docker compose build`"),
    },
    "config": {
        "--lock-image-digests": _DIGESTS_HINT,
        "--models": "dray does not run models",
        "--no-consistency": "name all files of the project with -f; it is always checked",
        "--no-normalize": _RESOLVED_CONFIG_HINT,
        "--no-path-resolution": _RESOLVED_CONFIG_HINT,
        "--resolve-image-digests": _DIGESTS_HINT,
        "--variables": "--no-interpolate shows the variables, --environment their values",
    },
    "cp": {"--all": "name the container of a run as `dray ps` lists it"},
    "events": {
        "": "`dray events --follow --service SERVICE` follows a service; see `dray events --help`",
        "--json": "`dray events --follow --format json` streams the cluster's events",
        "--until": "without --follow, `dray events` ends with the newest event",
    },
    "images": dict.fromkeys(
        ("-q", "--quiet", "--file", "--project-name"),
        "`dray config --images` names a project's images; `dray images --format json` has the ids",
    ),
    "ps": {
        "--no-trunc": "`dray ps --format json` abbreviates nothing",
        "--orphans": "they are always listed; `dray ps $(dray config --services)` omits them",
    },
    "secrets": {"": "a value comes from a prompt, standard input or --from-file"},
    "top": {"": "`dray exec SERVICE ps` lists a container's processes; see `dray top --help`"},
    "up": {
        "--menu": "`dray up` has no menu; `dray ui` is interactive",
    },
    "watch": {"--prune": "`dray system prune` removes unused images"},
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
    known = {**_HINTS_BY_FLAG, **_HINTS_BY_VERB_AND_FLAG.get(verb, {})}
    hints = (known.get(flag.partition("=")[0]) for flag in unknown)
    other = known.get("", f"see `{f'dray {verb}'.rstrip()} --help`")
    return next(filter(None, hints), other)
