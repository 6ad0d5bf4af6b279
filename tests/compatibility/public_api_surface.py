"""Describes what the manual offers to programs and scripts, and finds what a later commit lacks.

`python -m tests.compatibility.public_api_surface` prints the description as JSON. It has no module
paths below `dray.views` and `dray.model` and no order of their fields, since the manual has none.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import inspect
import json
import pkgutil
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, Final

from dray import model, views
from dray.cli.parser.builder import build_parser, build_verb_parser
from dray.cli.parser.tree import VERBS
from dray.client import Client, SyncClient
from dray.deploy.client import ComposeClient, SyncComposeClient
from dray.deploy.result import UpResult
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings
from tests.tools.manual.api import RPCS

Described = dict[str, Any]
_FUNCTIONS: Final = ("dray.connect", "dray.connect_async")
_CLASSES_AND_MODULES: Final = (
    *("dray.DrayError", "dray.InvalidCompose", "dray.DeployFailed", "dray.DeployRolledBack"),
    *("dray.DeployTimedOut", "dray.client.Client", "dray.client.SyncClient", "dray.client.Write"),
    "dray.access.deploy_key",
)
_INTERNAL_RPCS: Final = {
    "ApplyLargeProject",
    "CopyMetrics",
    "Deploy",
    "GetLargeProject",
    "PullImages",
}


def describe() -> Described:
    """Return the commands, settings, import paths, calls and types of this commit."""
    names = [re.sub(r"\B([A-Z])", r"_\1", rpc).lower() for rpc in sorted(RPCS - _INTERNAL_RPCS)]
    calls = {name: getattr(Client, name) for name in names} | {"up": ComposeClient.up}
    blocking = {name: getattr(SyncClient, name) for name in names} | {"up": SyncComposeClient.up}
    return {
        "commands": _describe_commands(),
        "settings": {
            kind.variable_of(name): {"key": name, "flag": kind.flag_of(name)}
            for kind in (NodeSettings, SchedulerSettings)
            for name in kind.list_settings()
        },
        "imports": _describe_imports(),
        "calls": {name: _describe_call(call) for name, call in calls.items()},
        "blocking calls": {name: _describe_call(call) for name, call in blocking.items()},
        "types": _describe_types(calls.values()),
    }


def _describe_commands() -> Described:
    found = {"dray": {"flags": _describe_arguments(build_parser())["flags"]}}
    for verb in VERBS:
        parser = build_verb_parser(verb)
        found[verb] = _describe_arguments(parser)
        actions = {} if parser.actions is None else parser.actions.choices
        found |= {f"{verb} {name}": _describe_arguments(inner) for name, inner in actions.items()}
    return found


def _describe_arguments(parser: argparse.ArgumentParser) -> Described:
    flags: Described = {}
    places: list[Described] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction) or action.help == argparse.SUPPRESS:
            continue
        takes: Described = {"values": str(action.nargs)}
        if action.choices is not None:
            takes["choices"] = sorted(map(str, action.choices))
        flags |= dict.fromkeys(action.option_strings, takes)
        if not action.option_strings:
            places.append(takes)
    return {"flags": flags, "places": places}


def _describe_imports() -> Described:
    resolved = {name: pkgutil.resolve_name(name) for name in (*_FUNCTIONS, *_CLASSES_AND_MODULES)}
    found: Described = {name: {} for name in resolved}
    found |= {name: _describe_call(resolved[name]) for name in _FUNCTIONS}
    for name in ("dray.client.Client", "dray.client.SyncClient"):
        found[name] = _describe_call(resolved[name], only=("hosts", "tls"))
    found["dray.client.Write"] = _describe_call(
        resolved["dray.client.Write"],
        only=("request_id", "if_revision", "dry_run"),
        positional_max=0,
    )
    return found


def _describe_types(calls: Iterable[Any]) -> Described:
    """Describe the types that calls take or return, and those of their fields."""
    annotations = [item for call in calls for item in call.__annotations__.items()]
    annotations.append(("return", "ExecOutput"))  # what the session of `exec` yields
    taken = _find_types(annotation for name, annotation in annotations if name != "return")
    returned = _find_types(annotation for name, annotation in annotations if name == "return")
    found: Described = {}
    for name, kind in sorted({**taken, **returned, "the result of up": UpResult}.items()):
        if issubclass(kind, enum.Enum):
            found[name] = {"members": sorted(kind.__members__)}
        elif name in taken:  # programs construct it, so a new field needs a default
            # An example of the manual passes the project of a LogQuery by position.
            found[name] = _describe_call(kind, positional_max=int(kind is views.LogQuery))
        else:
            found[name] = {}
        if dataclasses.is_dataclass(kind):
            found[name]["fields"] = sorted(field.name for field in dataclasses.fields(kind))
    return found


def _find_types(annotations: Iterable[object]) -> dict[str, type]:
    """Return the dataclasses and enums that annotations lead to, by their public names."""
    found: dict[str, type] = {}
    pending = list(annotations)
    while pending:
        for name in re.findall(r"\b[A-Z]\w+", str(pending.pop())):
            for package in (views, model):
                kind, path = getattr(package, name, None), f"{package.__name__}.{name}"
                if path in found:
                    continue
                if dataclasses.is_dataclass(kind):
                    found[path] = kind
                    pending += [field.type for field in dataclasses.fields(kind)]
                elif isinstance(kind, enum.EnumType):
                    found[path] = kind
    return found


def _describe_call(
    function: Any, *, only: Iterable[str] | None = None, positional_max: int | None = None
) -> Described:
    """Return the parameters as in a signature: "a, b=, *, c=".

    Args:
        only: The documented ones among the optional parameters; None: all.
        positional_max: How many may be passed by position; None: as the signature says.
    """
    words: list[str] = []
    for parameter in inspect.signature(function).parameters.values():
        is_optional = parameter.default is not parameter.empty
        is_hidden = is_optional and only is not None and parameter.name not in only
        if parameter.name == "self" or is_hidden:
            continue
        is_by_name = parameter.kind is parameter.KEYWORD_ONLY or len(words) == positional_max
        if is_by_name and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(parameter.kind.name, "")
        words.append(f"{stars}{parameter.name}" + ("=" if is_optional else ""))
    return {"call": ", ".join(words)}


def missing(then: Any, now: Any, at: str = "") -> Iterator[str]:
    """Yield what was offered then and is not offered now, a line each. More is never missing."""
    if isinstance(then, Mapping) and isinstance(now, Mapping):
        for name, value in then.items():
            where = f"{at}.{name}" if at else name
            if name == "call":
                yield from (f"{at}: {problem}" for problem in _refused(value, now.get(name)))
            elif name not in now:
                yield f"{where} is gone"
            else:
                yield from missing(value, now[name], where)
    elif (
        isinstance(then, list)
        and isinstance(now, list)
        and any(isinstance(each, Mapping) for each in then)
    ):
        for place, value in enumerate(then):  # arguments by place
            yield from missing(value, now[place] if place < len(now) else {}, f"{at}.{place}")
    elif isinstance(then, list) and isinstance(now, list):
        gone = [each for each in then if each not in now]
        yield from (f"{at}: {each} is gone" for each in gone)
    elif then != now and now is not None and (then, now) != ("None", "?"):  # it may be left out
        yield f"{at} was {then} and is {now}"


def _refused(then: str | None, now: str | None) -> Iterator[str]:
    """Yield why calls that were good then are refused now."""
    if then is None or now is None:
        return
    old, new = _Call(then), _Call(now)
    for name, is_optional in old.named.items():
        if name not in new.named and not new.takes_any:
            yield f"the argument {name} is gone"
        elif is_optional and not new.named.get(name, True):
            yield f"the argument {name} must be given now"
    for name in new.named.keys() - old.named.keys():
        if not new.named[name]:
            yield f"the new argument {name} must be given"
    if new.by_place[: len(old.by_place)] != old.by_place and not new.takes_more:
        yield f"its arguments by place were {old.by_place} and are {new.by_place}"


class _Call:
    """Parameters as `_parameters` writes them.

    Attributes:
        named: Whether each parameter may be left out.
        by_place: Those that may be given by place, in order.
        takes_more: Whether it takes further values by place.
        takes_any: Whether it takes further values by name.
    """

    def __init__(self, text: str) -> None:
        self.named: dict[str, bool] = {}
        self.by_place: list[str] = []
        self.takes_more = self.takes_any = False
        is_by_place = True
        for word in filter(None, text.split(", ")):
            if word.startswith("**"):
                self.takes_any = True
            elif word.startswith("*"):
                is_by_place, self.takes_more = False, word != "*"
            else:
                name = word.rstrip("=")
                self.named[name] = word != name
                if is_by_place:
                    self.by_place.append(name)


def format_description(described: Described) -> str:
    """Return a description as JSON, with a line for each name."""
    sections = (
        f"{json.dumps(section)}: {{\n"
        + ",\n".join(f" {json.dumps(name)}: {json.dumps(value)}" for name, value in names.items())
        + "\n}"
        for section, names in described.items()
    )
    return "{" + ",\n".join(sections) + "}"


if __name__ == "__main__":
    print(format_description(describe()))
