"""Imports modules with probes, which record the values of conditions or force one of them."""

from __future__ import annotations

import importlib.machinery
import sys
from collections.abc import Sequence
from pathlib import Path
from types import CodeType, ModuleType

from tests.tools.mutation.conditions import PROBE_NAME, Mutant, instrument


class Probe:
    """An import hook, and the function that the imported conditions call.

    Attributes:
        mutant: The mutant that is in effect. A forked process sets it, so nothing is imported anew.
        seen: Each condition that was evaluated, with its real value.
    """

    def __init__(self) -> None:
        self.mutant: Mutant | None = None
        self.seen: set[tuple[str, bool]] = set()

    def observe(self, condition: str, value: object) -> object:
        """Return the value of a condition, unless the mutant overrides it."""
        if self.mutant is None:
            self.seen.add((condition, bool(value)))
        elif self.mutant.condition == condition and self.mutant.value != bool(value):
            return self.mutant.value
        return value

    def install(self, bytecode: Path) -> None:
        """Serve dray's modules from now on; none of them may have been imported yet.

        Their bytecode is kept apart, because a program that a test starts has no probe.
        """
        sys.pycache_prefix, sys.dont_write_bytecode = str(bytecode), False
        sys.meta_path.insert(0, self)

    def find_spec(
        self, name: str, path: Sequence[str] | None, _target: object = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return the spec of a module with probes, and leave other modules to Python."""
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name[:5] == "dray." else None
        if spec is None or spec.origin is None:
            return None
        spec.loader = _Loader(name, spec.origin, self)
        return spec


class _Loader(importlib.machinery.SourceFileLoader):
    def __init__(self, name: str, path: str, probe: Probe) -> None:
        super().__init__(name, path)
        self._probe = probe

    def source_to_code(self, data: bytes, path: str, *_: object, **__: object) -> CodeType:
        tree = instrument(str(Path(path).resolve().relative_to(Path.cwd())), data)
        return compile(tree, path, "exec", dont_inherit=True)

    def exec_module(self, module: ModuleType) -> None:
        setattr(module, PROBE_NAME, self._probe.observe)
        super().exec_module(module)
