"""Imports modules with probes, which record the values of conditions or force one of them."""

from __future__ import annotations

import ast
import importlib.machinery
import sys
from collections.abc import Sequence
from pathlib import Path
from types import CodeType, ModuleType

from tests.tools.mutation.conditions import PROBE_NAME, Mutant


class Probe:
    """An import hook, and the function that the imported conditions call.

    Attributes:
        mutant: The mutant that is in effect. A forked process sets it, so nothing is imported anew.
        seen: Each condition that was evaluated, with its real value.
    """

    def __init__(self, modules: dict[Path, ast.AST]) -> None:
        self.mutant: Mutant | None = None
        self.seen: set[tuple[str, bool]] = set()
        self._modules = modules

    def observe(self, condition: str, value: object) -> object:
        """Return the value of a condition, unless the mutant overrides it."""
        if self.mutant is None:
            self.seen.add((condition, bool(value)))
        elif self.mutant.condition == condition and self.mutant.value != bool(value):
            return self.mutant.value
        return value

    def install(self) -> None:
        """Serve the modules from now on; none of them may have been imported yet."""
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return the spec of a module with probes, and leave other modules to Python."""
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name[:5] == "dray." else None
        tree = self._modules.get(Path(spec.origin).resolve()) if spec and spec.origin else None
        if tree is None:
            return None
        spec.loader = _Loader(name, spec.origin, tree, self)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, tree: ast.AST, probe: Probe) -> None:
        super().__init__(name, path)
        self._tree = tree
        self._probe = probe

    def get_code(self, fullname: str) -> CodeType:
        return compile(self._tree, self.path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        setattr(module, PROBE_NAME, self._probe.observe)
        super().exec_module(module)
