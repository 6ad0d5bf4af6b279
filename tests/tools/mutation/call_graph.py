"""Builds a call graph of the source from names alone, without types."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from tests.tools.mutation.conditions import list_functions

NAMESAKES_MAX: Final = 3  # a method name with more definitions says nothing about the callee
BUILTIN_METHODS: Final = frozenset(name for kind in (str, list, dict, set) for name in dir(kind))

type FunctionKey = tuple[str, str]
"""A module's path and a function's name. Methods of one name in one module count as one."""


@dataclass(frozen=True, slots=True)
class Outline:
    """What the graph needs to know of a module.

    Attributes:
        uses: For each function, the names that it uses. A function that is only passed on, as to
            `asyncio.to_thread`, counts as called.
        methods: For each name of a method, the classes that have one, in lower case.
        imports: For each imported name, its dotted origin.
    """

    uses: dict[str, set[str]]
    methods: dict[str, set[str]]
    imports: dict[str, str]


def build_outline(module: ast.Module) -> Outline:
    """Return the outline of a module."""
    uses, methods, imports = defaultdict(set), defaultdict(set), {}
    for function in list_functions(module):
        uses[function.name].update(name for node in function.body for name in list_names(node))
    for node in ast.walk(module):
        match node:
            case ast.ImportFrom(origin, names):
                imports |= {alias.asname or alias.name: f"{origin}.{alias.name}" for alias in names}
            case ast.ClassDef(name):
                for method in list_functions(node):
                    methods[method.name].add(name.lower())
    return Outline(dict(uses), dict(methods), imports)


def list_names(tree: ast.AST) -> Iterator[str]:
    """Yield the names that some code uses: `name`, or `owner.name` with only the last owner."""
    patterns = set()
    for node in ast.walk(tree):
        match node:
            case ast.MatchClass(cls) | ast.ExceptHandler(cls) | ast.AnnAssign(annotation=cls) if (
                cls
            ):
                patterns.update(ast.walk(cls))
            case ast.Call(ast.Name("isinstance"), [_, cls]):
                patterns.update(ast.walk(cls))
            case _ if node in patterns:
                pass  # a class that is only tested for is not called
            case ast.Name(name, ast.Load()):
                yield name
            case ast.Attribute(owner, name, ast.Load()):
                yield f"{getattr(owner, 'id', '') or getattr(owner, 'attr', '')}.{name}"


class CallGraph:
    """Knows which functions of the source each function may call."""

    def __init__(self, outlines: Mapping[str, Outline]) -> None:
        self.outlines = outlines
        self._paths = {_name_module(path): path for path in outlines}
        self._methods: dict[str, set[FunctionKey]] = defaultdict(set)
        for path, outline in outlines.items():
            for name in outline.methods:
                self._methods[name].add((path, name))
        self.callees = {
            (path, function): {callee for name in names for callee in self.resolve(path, name)}
            for path, outline in outlines.items()
            for function, names in outline.uses.items()
        }

    def resolve(self, path: str, used_name: str) -> set[FunctionKey]:
        """Return the functions that a name may stand for in a module."""
        outline = self.outlines[path]
        owner, dot, name = used_name.rpartition(".")
        if not dot:
            if name in outline.imports:
                return self._resolve_import(outline.imports[name])
            return {(path, name)} if name in outline.uses and name not in outline.methods else set()
        if owner == "self" and name in outline.methods:
            return {(path, name)}
        if outline.imports.get(owner) in self._paths:
            return self._resolve_import(f"{outline.imports[owner]}.{name}")
        return self._resolve_method(path, owner.replace("_", ""), name)

    def _resolve_method(self, path: str, owner: str, name: str) -> set[FunctionKey]:
        """Prefer the classes that the owner is named after: `_keeper` may be a `LeaseKeeper`."""
        visible = (path.partition("/")[0] + "/", "dray/")  # the programs share only the library
        namesakes = {key for key in self._methods.get(name, ()) if key[0].startswith(visible)}
        named = {
            key
            for key in namesakes
            if owner and any(kind.endswith(owner) for kind in self.outlines[key[0]].methods[name])
        }
        is_vague = len(namesakes) > NAMESAKES_MAX or name in BUILTIN_METHODS
        return named if named or is_vague else namesakes

    def _resolve_import(self, origin: str) -> set[FunctionKey]:
        module, _, name = origin.rpartition(".")
        is_function = module in self._paths and origin not in self._paths
        return self.resolve(self._paths[module], name) if is_function else set()


def _name_module(path: str) -> str:
    parts = path.removeprefix("dray/").removesuffix(".py").removesuffix("__init__").split("/")
    return ".".join(["dray", *filter(None, parts)])
