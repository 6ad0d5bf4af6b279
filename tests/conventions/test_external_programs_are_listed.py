"""The capability table has every program that the source runs by name."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from dray.machine.core.capabilities import CAPABILITIES
from tests.conventions import tree

RUNNERS = {
    *("run_program", "start_program", "run_process", "start_process", "run_and_get_error"),
    *("run_tool", "run_helper", "run_command", "_run_command", "wrap_as_helper"),
    *("which", "find_program", "execvp", "Probe", "describe_remedy", "lacks"),
}


def list_first_words(node: ast.AST, values: dict[str, list[ast.AST]]) -> Iterator[str]:
    """Yield the literals that a command can begin with, following variables and functions."""
    match node:
        case ast.Constant(str(word)):
            yield word
        case ast.Tuple([first, *_]) | ast.List([first, *_]) | ast.Starred(first) | ast.BinOp(first):
            yield from list_first_words(first, values)
        case ast.IfExp(_, one, other):
            yield from list_first_words(one, values)
            yield from list_first_words(other, values)
        case ast.Name(name) | ast.Call(ast.Name(name)):
            for value in values.pop(name, ()):
                yield from list_first_words(value, values)


def find_programs(module: ast.Module) -> Iterator[tuple[int, str]]:
    """Yield the line and the program of each call of a runner, also through `to_thread`."""
    values, commands = {}, []
    for node in ast.walk(module):
        match node:
            case ast.Assign([ast.Name(name)], value) | ast.AnnAssign(ast.Name(name), _, value):
                values.setdefault(name, []).append(value)
            case ast.FunctionDef(name, body=[*_, ast.Return(value)]):
                values.setdefault(name, []).append(value)
            case ast.Call(function, arguments):
                for runner, command in zip((function, *arguments), arguments, strict=False):
                    if getattr(runner, "id", getattr(runner, "attr", "")) in RUNNERS:
                        commands.append(command)
    for command in commands:
        for word in list_first_words(command, values):
            if re.match(r"[\w/]", word):
                yield command.lineno, word


def test_every_external_program_called_is_in_the_capabilities_table():
    """Otherwise nothing tells a user which package to install."""
    findings = [
        tree.shown(path, line, f"add {program} to dray/machine/core/capabilities.py")
        for path in tree.modules()
        if path.relative_to(tree.TOP).parts[0] in tree.PACKAGES
        if any(map(path.read_text().count, RUNNERS - {"which", "lacks"} | {".which", ".lacks"}))
        for line, program in find_programs(tree.parsed(path))
        if program not in CAPABILITIES
    ]
    assert not findings, tree.report(findings)


def test_program_names_are_detected_in_source():
    """In arguments, in variables, and in calls that run in a thread."""
    source = "A = ('a', '-v')\nrun_program((*A, 'x'))\nto_thread(shutil.which, 'b')\nrun_tool('c')"
    assert [name for _, name in find_programs(ast.parse(source))] == ["a", "b", "c"]
