"""Lists the mutants of a source file, and applies one to the imported module, in memory."""

from __future__ import annotations
import __future__

import ast
import hashlib
import importlib
import inspect
import json
import os
import subprocess
import sys
from dataclasses import dataclass, is_dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

TOP: Final = Path(__file__).resolve().parents[3]
MUTMUT_VERSION: Final = "3.10.0"
CACHE: Final = TOP / ".dev" / "mutations"
_TOOL: Final = TOP / ".dev" / f"mutmut-{MUTMUT_VERSION}"
_GENERATOR: Final = Path(__file__).with_name("generate.py")
_CONTEXT_CHARS: Final = 45


class Source:
    """A source file, by its path below the top of the repository, and its imported module."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.text = (TOP / path).read_text()
        self.tree = ast.parse(self.text)
        self.statements = [node for node in ast.walk(self.tree) if isinstance(node, ast.stmt)]
        self.digest = hashlib.sha256(self.text.encode() + _GENERATOR.read_bytes()).hexdigest()[:16]
        # The programs are imported through their links in dray/.
        name = path.removeprefix("dray/").removesuffix(".py").replace("/", ".")
        self.module = importlib.import_module(f"dray.{name}")
        assert Path(self.module.__file__).samefile(TOP / path), self.module.__file__
        modules = [vars(m) for key, m in sys.modules.items() if key.startswith(("dray.", "tests."))]
        self._importers = {
            name: [names for names in modules if name in names and names[name] is value]
            for name, value in vars(self.module).items()
        }

    def list_mutants(self) -> list[Mutant]:
        """Return all mutants; the first call installs mutmut into .dev."""
        cached = CACHE / f"{self.digest}.json"
        if not cached.exists():
            if not _TOOL.exists():
                install = [sys.executable, "-m", "uv", "pip", "install", "--quiet", "--target"]
                subprocess.run([*install, _TOOL, f"mutmut=={MUTMUT_VERSION}"], check=True)
            output = subprocess.check_output(
                [sys.executable, _GENERATOR],
                input=self.text.encode(),
                env={**os.environ, "PYTHONPATH": str(_TOOL)},
            )
            cached.write_bytes(output)
        return [Mutant(self, *mutation) for mutation in json.loads(cached.read_bytes())]

    def load(self, statements: list[ast.stmt]) -> None:
        """Replace definitions and constants of the module, also where others imported them."""
        namespace = vars(self.module)
        for statement in statements:
            flags = __future__.annotations.compiler_flag
            code = compile(ast.Module([statement], []), self.module.__file__, "exec", flags)
            after = dict(namespace)
            exec(code, after)  # noqa: S102 - the repository's own source
            if isinstance(statement, ast.FunctionDef | ast.ClassDef):
                _copy_code(namespace[statement.name], after[statement.name])
                continue
            for name in [name for name in namespace if after[name] is not namespace[name]]:
                for importer in self._importers[name]:
                    importer[name] = after[name]


@dataclass(frozen=True)
class Mutant:
    """A source in which the characters from `start` to `end` are replaced."""

    source: Source
    start: int
    end: int
    replacement: str

    @property
    def key(self) -> str:
        """An id that is valid while the source is unchanged."""
        return f"{self.source.digest}:{self.start}:{self.end}:{self.replacement}"

    @cached_property
    def line(self) -> int:
        """The number of its first line."""
        return self.source.text.count("\n", 0, self.start) + 1

    def find_statement_lines(self) -> range | None:
        """Return the lines of the innermost statement; None: it runs when it is imported."""
        statements = self.source.statements  # outermost first
        around = [node for node in statements if node.lineno <= self.line <= node.end_lineno]
        if not any(isinstance(node, ast.FunctionDef) for node in around):
            return None
        return range(around[-1].lineno, around[-1].end_lineno + 1)

    def parse_changes(self) -> list[ast.stmt]:
        """Return the changed top-level statement; after a constant, also the later constants."""
        text, body = self.source.text, self.source.tree.body
        index = next(i for i, node in enumerate(body) if self.line <= node.end_lineno)
        lines = (text[: self.start] + self.replacement + text[self.end :]).split("\n")
        first = body[index - 1].end_lineno if index else 0
        last = len(lines) - (text.count("\n") + 1 - body[index].end_lineno)
        (changed,) = ast.parse("\n" * first + "\n".join(lines[first:last])).body
        if isinstance(changed, ast.FunctionDef | ast.ClassDef):
            return [changed]
        return [
            changed,
            *(n for n in body[index + 1 :] if isinstance(n, ast.Assign | ast.AnnAssign)),
        ]

    def describe(self) -> str:
        """Return its position and a one-line diff in the style of `git diff --word-diff`."""
        text = self.source.text
        first = text.rfind("\n", 0, self.start) + 1
        last = text.find("\n", self.end)
        old = text[first:last].split()
        new = (text[first : self.start] + self.replacement + text[self.end : last]).split()
        head = len(os.path.commonprefix([old, new]))  # noqa: RUF071
        tail = len(os.path.commonprefix([old[head:][::-1], new[head:][::-1]]))  # noqa: RUF071
        removed, added = (" ".join(words[head : len(words) - tail])[:150] for words in (old, new))
        before = " ".join(old[:head])[-_CONTEXT_CHARS:]
        after = " ".join(old[len(old) - tail :])[:_CONTEXT_CHARS]
        return (
            f"{self.source.path}:{self.line}: {before} [-{removed}-]{{+{added}+}} {after}".strip()
        )


def _copy_code(old: object, new: object) -> None:
    """Make a function, or the methods of a class, behave like others while keeping its identity."""
    if inspect.isclass(old):
        for name, member in vars(old).items():
            if name == "__init__" and is_dataclass(old):  # its closure has the default factories
                old.__init__ = new.__init__
            elif not inspect.isclass(member):
                _copy_code(member, vars(new).get(name))
        return
    for wrapped in ("fget", "func", "__wrapped__"):  # property, cached_property, other decorators
        if hasattr(old, wrapped):
            old, new = getattr(old, wrapped), getattr(new, wrapped)
    if inspect.isfunction(old) and inspect.isfunction(new):
        old.__defaults__, old.__kwdefaults__ = new.__defaults__, new.__kwdefaults__
        if old.__code__.co_filename != "<string>":  # not generated by `dataclass`
            old.__code__ = new.__code__
