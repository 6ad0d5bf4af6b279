"""What the library and the command offer to programs, as plain values that can be kept.

`library()` describes each public name of `dray`: functions with their parameters, classes with
their methods, fields and members. `command_line()` describes each verb with its flags.
`missing()` compares an earlier description with a present one and returns what a program that
relies on the earlier one would run into.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import importlib
import inspect
import pkgutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import dray
from dray.cli.parser.builder import build_verb_parser
from dray.cli.parser.tree import NEW_SPELLING_BY_OLD, VERBS
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings

__all__ = ["command_line", "library", "missing"]

Described = dict[str, Any]
# Generated code, which the wire contract holds, and what only the daemons use.
_NOT_OFFERED: Final = {"api", "log", "settings", "tasks"}


def library() -> Described:
    """Return what `dray` and the modules and packages directly in it offer, by module.

    What lies deeper is how a package is made; what it offers is in its `__all__`.
    """
    found: Described = {}
    names = [info.name for info in pkgutil.iter_modules(dray.__path__)]
    for name in ("dray", *(f"dray.{each}" for each in names if each not in _NOT_OFFERED)):
        module = importlib.import_module(name)
        found[name] = {
            each: _value(getattr(module, each)) for each in sorted(getattr(module, "__all__", ()))
        }
    return found


def _value(value: Any) -> Described:
    if inspect.isclass(value):
        return _class(value)
    return {"call": _parameters(value)} if callable(value) else {}


def _class(kind: type) -> Described:
    if issubclass(kind, enum.Enum):
        return {"members": sorted(kind.__members__)}
    described: Described = {"call": _parameters(kind)}
    if dataclasses.is_dataclass(kind):
        described["fields"] = sorted(field.name for field in dataclasses.fields(kind))
    methods = {
        name: {"call": _parameters(member)}
        for name, member in inspect.getmembers(kind, callable)
        if not name.startswith("_") and getattr(member, "__module__", "").startswith("dray")
    }
    return described | ({"methods": methods} if methods else {})


def _parameters(called: Any) -> str | None:
    """Return the parameters as in a signature, "a, b=, *, c="; None: nobody can say."""
    try:
        signature = inspect.signature(called)
    except TypeError, ValueError:
        return None
    words: list[str] = []
    for each in signature.parameters.values():
        if each.name in {"self", "cls"}:
            continue
        if each.kind is each.KEYWORD_ONLY and not any(word.startswith("*") for word in words):
            words.append("*")
        stars = {"VAR_POSITIONAL": "*", "VAR_KEYWORD": "**"}.get(each.kind.name, "")
        words.append(f"{stars}{each.name}" + ("" if each.default is each.empty else "="))
    return ", ".join(words)


def command_line() -> Described:
    """Return every verb with its flags and arguments, and the settings of the daemons."""
    found: Described = {}
    for verb in VERBS:
        parser = build_verb_parser(verb)
        found[verb] = _arguments(parser)
        choices = {} if parser.actions is None else parser.actions.choices
        for action, inner in choices.items():
            found[f"{verb} {action}"] = _arguments(inner)
    for old, new in NEW_SPELLING_BY_OLD.items():
        renamed = [name for name in found if f"{name} ".startswith(f"{new} ")]
        found |= {old + name.removeprefix(new): found[name] for name in renamed}
    for settings in (NodeSettings, SchedulerSettings):
        found[f"{settings.program} run"] = {"settings": sorted(settings.list_settings())}
    return found


def _arguments(parser: argparse.ArgumentParser) -> Described:
    flags: Described = {}
    places: list[Described] = []
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            continue
        choices = None if action.choices is None else sorted(map(str, action.choices))
        takes: Described = {"values": str(action.nargs)}
        if choices is not None:
            takes["choices"] = choices
        for flag in action.option_strings:
            flags[flag] = takes
        if not action.option_strings:
            places.append(takes)
    return {"flags": flags, "places": places}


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


RELEASES: Final = sorted(Path(__file__).parent.glob("format_*"))
