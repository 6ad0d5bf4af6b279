"""Finds the functions that decide to delete, overwrite, stop or admit, and the guards in them."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Callable, Iterator
from typing import Final

from tests.tools.mutation.call_graph import CallGraph, FunctionKey, list_names
from tests.tools.mutation.conditions import Function

EFFECT: Final = re.compile(
    r"""
    # Files, volumes, images and backups are deleted or overwritten.
    \w*\.(unlink|rmdir|rmtree|rename|f?truncate) | os\.(remove|replace)
    | btrfs\.(delete_subvolume|shrink) | \w*\.remove_(volume|image) | repository\.forget
    # Processes and containers are stopped, and the node forgets a task.
    | \w*\.(kill|killpg|terminate|send_signal) | \w*runtime\.(stop|remove\w*)
    | StopCause\.\w+ | HostShuttingDown | _tasks\.remove
    # The store's delete, and the planner's actions.
    | Delete\w* | (Stop|Move|Forget)Task
    # A client or the leader asks for a removal, or for a change of a volume's copies.
    | \w+\.Remove\w+Request | (\w+\.)?(RemoveVolumes|RemoveOrphans|ReleaseVolumes|ExpiryJob)
    | ReplicaAction\.(PRUNE|CLONE|DEMOTE|MOVE_\w+|ASSIGN_LEASES)
    # A node, a caller or a writer is admitted.
    | (\w+\.)?(Welcome|Registration|Caller|Grant|WriteLease)
    """,
    re.VERBOSE,
)
REFUSAL: Final = "PermissionDenied"
STEPS_MAX: Final = 3  # calls between a function and the one that has the effect
CORE: Final = re.compile(r"/core(/|\.py)")

type Guard = tuple[ast.expr, bool]
"""A condition, and the value with which it no longer prevents an effect."""


class Targets:
    """The functions to mutate.

    An actor reaches an effect within `STEPS_MAX` calls. It often leaves the decision to a function
    of its own module, or to a pure core, so these are targets too, as is each that refuses access.
    """

    def __init__(self, graph: CallGraph) -> None:
        self._graph = graph
        self._effective: set[FunctionKey] = set()  # calling one of these counts as an effect
        self._actors = self._find_users(EFFECT.fullmatch)
        for _ in range(STEPS_MAX):
            self._effective = set(self._actors)
            self._actors |= {
                key for key, callees in graph.callees.items() if callees & self._actors
            }
        deciders = self._add_helpers(self._actors | self._find_users(REFUSAL.__eq__))
        cores = {key for caller in deciders for key in graph.callees[caller] if CORE.search(key[0])}
        self.functions = self._add_helpers(deciders | cores)

    def find_guards(self, path: str, function: Function) -> set[Guard]:
        """Return the guards of a target.

        In an actor, a guard chooses a branch from which an effect is reached that the other one
        does not reach. Any other target can stop its caller only by raising an error.
        """

        @functools.cache
        def has_effect(node: ast.AST) -> bool:
            return any(
                EFFECT.fullmatch(name) or self._graph.resolve(path, name) & self._effective
                for name in list_names(node)
            )

        is_actor = (path, function.name) in self._actors
        guards = set(
            _list_branch_guards(function.body if is_actor else [], has_effect, set(), set())
        )
        for node in ast.walk(function):
            match node:
                case ast.If(test, [*_, ast.Raise()]) if not is_actor:
                    guards.add((test, False))
                case ast.IfExp(test, body, orelse):
                    branches = {True: body, False: orelse}
                    guards |= {(test, value) for value in branches if has_effect(branches[value])}
                case ast.ListComp(element) | ast.GeneratorExp(element) if has_effect(element):
                    guards |= {(test, True) for loop in node.generators for test in loop.ifs}
        return guards

    def _find_users(self, matches: Callable[[str], object]) -> set[FunctionKey]:
        return {
            (path, function)
            for path, outline in self._graph.outlines.items()
            for function, names in outline.uses.items()
            if any(map(matches, names))
        }

    def _add_helpers(self, functions: set[FunctionKey]) -> set[FunctionKey]:
        """Add what the functions call in their own modules, directly or not."""
        found, added = set(), functions
        while added:
            found |= added
            callees = self._graph.callees
            added = {
                key for caller in added for key in callees[caller] if key[0] == caller[0]
            } - found
        return found


def _list_branch_guards(
    block: list[ast.stmt],
    has_effect: Callable[[ast.AST], bool],
    after_block: set[ast.AST],
    after_loop: set[ast.AST],
) -> Iterator[Guard]:
    """Yield the guards among the `if` statements of a block.

    Args:
        after_block: The statements with effects that follow the block.
        after_loop: Those that follow the loop around it, which `break` and `continue` still reach.
    """
    following = set(after_block)
    for statement in reversed(block):
        if isinstance(statement, ast.If):
            if_true, if_false = (
                set(filter(has_effect, branch)) | _choose_following(branch, following, after_loop)
                for branch in (statement.body, statement.orelse)
            )
            yield from [(statement.test, True)] if if_true - if_false else []
            yield from [(statement.test, False)] if if_false - if_true else []
        is_loop = isinstance(statement, ast.For | ast.AsyncFor | ast.While)
        for inner in _list_blocks(statement):
            after_inner = set() if isinstance(statement, Function) else following
            yield from _list_branch_guards(
                inner, has_effect, after_inner, following if is_loop else after_loop
            )
        following = _choose_following([statement], following, after_loop)
        if has_effect(statement):
            following = following | {statement}


def _choose_following(
    branch: list[ast.stmt], after_block: set[ast.AST], after_loop: set[ast.AST]
) -> set[ast.AST]:
    match branch:
        case [*_, ast.Return() | ast.Raise()]:
            return set()
        case [*_, ast.Break() | ast.Continue()]:
            return after_loop
    return after_block


def _list_blocks(statement: ast.stmt) -> list[list[ast.stmt]]:
    clauses = [statement, *getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    fields = ("body", "orelse", "finalbody")
    return [
        block for clause in clauses for name in fields if (block := getattr(clause, name, None))
    ]
