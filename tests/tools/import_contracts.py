"""Which module may import which: checks the table `[tool.dray.imports]` of pyproject.toml.

The table names modules by pattern, also ones that do not exist yet. This file lists the modules
that exist, writes import-linter contracts about them, and reports every broken one as `path:line`.
It also reports import cycles between modules, and between a layered program's packages at any
depth, including imports in functions and for typing.
"""

from __future__ import annotations

import graphlib
import itertools
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grimp

_CHAIN_LINE = re.compile(r"([A-Za-z_][\w.]*) -> ([A-Za-z_][\w.]*) \(l\.(\d+)")


@dataclass(frozen=True, slots=True)
class Contract:
    """One import-linter contract.

    Attributes:
        name: What it says, in words.
        sources: Modules it speaks about; never empty.
        forbidden: Modules they may not import.
        is_direct_only: Whether a chain through a third module is allowed.
        bridges: Imports, "a -> b", that are not followed.
    """

    name: str
    sources: tuple[str, ...]
    forbidden: tuple[str, ...]
    is_direct_only: bool = False
    bridges: tuple[str, ...] = ()

    def ini(self, number: int) -> str:
        """Return the contract as a section of an import-linter file."""
        lines = [f"[importlinter:contract:{number}]", f"name = {self.name}", "type = forbidden"]
        lines += ["source_modules =", *(f"    {source}" for source in self.sources)]
        lines += ["forbidden_modules =", *(f"    {module}" for module in self.forbidden)]
        lines += [f"allow_indirect_imports = {self.is_direct_only}", "as_packages = False"]
        if self.bridges:
            lines += ["ignore_imports =", *(f"    {bridge}" for bridge in self.bridges)]
            lines += ["unmatched_ignore_imports_alerting = none"]
        return "\n".join(lines) + "\n"


@dataclass(frozen=True, slots=True)
class Layers:
    """The contract that no part imports one above it or beside it.

    Attributes:
        layers: The parts of each layer, top down.
        package: The package of which they are all the children; empty: they are the programs.
    """

    layers: list[list[str]]
    package: str = ""

    def ini(self, number: int) -> str:
        """Return the contract as a section of an import-linter file."""
        parts = f"parts of {self.package}" if self.package else "programs"
        lines = [f"[importlinter:contract:{number}]", f"name = the {parts} import only downwards"]
        lines += ["type = layers", "layers ="]
        form = "({})" if self.package else "{}"  # in parentheses, a part need not exist
        lines += [f"    {' | '.join(map(form.format, layer))}" for layer in self.layers]
        if self.package:
            lines += ["containers =", f"    {self.package}", "exhaustive = true"]
        return "\n".join(lines) + "\n"


def programs_of(table: dict[str, Any]) -> list[str]:
    """Return the programs of all layers."""
    return [program for layer in table["layers"] for program in layer]


def module_names(top: Path, programs: list[str]) -> list[str]:
    """Return every module of `dray` below `top`, sorted; the programs are links to folders."""
    found = []
    for root in ("dray", *(program.replace(".", "/") for program in programs)):
        for path in (top / root).rglob("*.py"):
            parts = list(path.relative_to(top).with_suffix("").parts)
            found.append(".".join(parts[:-1] if parts[-1] == "__init__" else parts))
    return sorted(found)


def matches(module: str, patterns: list[str]) -> bool:
    """Return whether a module is named by a pattern or lies below one."""
    return any(module == pattern or module.startswith(f"{pattern}.") for pattern in patterns)


def is_pure(module: str, table: dict[str, Any]) -> bool:
    """Return whether a module is listed as pure, or lies in a folder that says so by its name."""
    return "core" in module.split(".") or matches(module, table["pure"])


def contracts(modules: list[str], table: dict[str, Any]) -> list[Contract | Layers]:
    """Return the contracts of the table about the modules that exist."""
    generated = [module for module in modules if matches(module, table["generated"])]
    exists = set(modules)
    programs = [program for program in programs_of(table) if program in exists]
    library = [module for module in modules if not matches(module, programs)]
    pure_forbids = [
        name for name in table["pure_forbids"] if name in exists or not name.startswith("dray.")
    ]
    servers = [module for module in modules if module.endswith(".server")]
    outsiders = [
        module
        for module in modules
        if not matches(module, table["generated"] + table["generated_users"])
    ]
    found = [
        Contract("the library imports none of the programs", tuple(library), tuple(programs)),
        Contract(
            "pure modules only compute",
            tuple(module for module in modules if is_pure(module, table)),
            tuple(pure_forbids + generated),
            bridges=tuple(b for b in table["pure_bridges"] if b.split()[0] in exists),
        ),
        Contract(
            "only __main__ imports a composition root",
            tuple(m for m in modules if not m.endswith(".__main__") and m not in servers),
            tuple(servers),
            is_direct_only=True,
        ),
        Contract(
            "generated code is used in few places",
            tuple(outsiders),
            tuple(generated),
            is_direct_only=True,
        ),
    ]
    daemons = table["layers"][-1]
    found.append(
        Contract(
            "the daemons use the loader's checks only to validate requests",
            tuple(
                m for m in modules if matches(m, daemons) and m not in table["compose_check_users"]
            ),
            tuple(m for m in modules if matches(m, ["dray.compose.checks"])),
            is_direct_only=True,
        )
    )
    for root, absent in table["not_installed"].items():
        inside = tuple(
            m for m in modules if matches(m, [root]) and (m in library) is (root == "dray")
        )
        is_above_daemons = root != "dray" and root not in daemons
        bridges = tuple(f"dray.** -> {daemon}.**" for daemon in daemons if is_above_daemons)
        name = f"{root} runs without other extras"
        found.append(Contract(name, inside, tuple(absent), bridges=bridges))
    layers = [Layers(table["layers"])]
    layers += [Layers(rows, name) for name, rows in table["inner_layers"].items() if name in exists]
    return [*(contract for contract in found if contract.sources and contract.forbidden), *layers]


def find_cycles(programs: list[str]) -> Iterator[str]:
    """Yield the imports of one cycle of modules, and of one between a program's packages."""
    graph = grimp.build_graph("dray", cache_dir=None)
    imports = [(a, b) for a in graph.modules for b in graph.find_modules_directly_imported_by(a)]
    between_siblings = {
        siblings: pair
        for pair in imports
        if all(matches(module, programs) for module in pair) and (siblings := _find_siblings(*pair))
    }
    for kind, edges in (
        ("modules", {pair: pair for pair in imports}),
        ("packages", between_siblings),
    ):
        sorter = graphlib.TopologicalSorter()
        for source, target in edges:
            sorter.add(target, source)
        try:
            sorter.prepare()
        except graphlib.CycleError as error:
            for importer, module in map(edges.get, itertools.pairwise(error.args[1])):
                line = graph.get_import_details(importer=importer, imported=module)[0][
                    "line_number"
                ]
                yield f"{importer} -> {module} (l.{line}), which is part of a cycle of {kind}"


def _find_siblings(first: str, second: str) -> tuple[str, ...] | None:
    """Return the children of two modules' common package that hold them, unless they are nested."""
    paths = (itertools.accumulate(module.split("."), "{}.{}".format) for module in (first, second))
    return next((pair for pair in zip(*paths, strict=False) if pair[0] != pair[1]), None)


def main() -> int:
    """Check the tree below the working directory; print what is broken as `path:line: text`."""
    top = Path.cwd()
    table = tomllib.loads((top / "pyproject.toml").read_text())["tool"]["dray"]["imports"]
    modules = module_names(top, programs_of(table))
    found = contracts(modules, table)
    head = "[importlinter]\nroot_package = dray\n"
    head += "include_external_packages = True\n"
    with tempfile.TemporaryDirectory(prefix="dray-imports-") as folder:
        config = Path(folder, "importlinter.ini")
        config.write_text(head + "\n".join(c.ini(n) for n, c in enumerate(found)))
        linter = "from importlinter.cli import lint_imports; raise SystemExit(lint_imports({}))"
        options = f"config_filename={str(config)!r}, cache_dir='.import_linter_cache'"
        done = subprocess.run(
            [sys.executable, "-c", linter.format(options)],
            capture_output=True,
            text=True,
            check=False,
            timeout=120,
        )
    if done.returncode:
        print(_with_paths(top, done.stdout + done.stderr))
    if cycle := list(find_cycles(list(table["inner_layers"]))):
        print(_with_paths(top, "\n".join(cycle)))
    print(f"{len(found)} contracts about {len(modules)} modules")
    return done.returncode or int(bool(cycle))


def _with_paths(top: Path, text: str) -> str:
    """Return the linter's report with `path:line` in front of every import it names."""

    def located(match: re.Match[str]) -> str:
        relative = Path(*match[1].split("."))
        is_package = (top / relative).is_dir()
        path = relative / "__init__.py" if is_package else relative.with_suffix(".py")
        return f"{path}:{match[3]}: {match[1]} imports {match[2]} (l.{match[3]}"

    return _CHAIN_LINE.sub(located, text)


if __name__ == "__main__":
    raise SystemExit(main())
