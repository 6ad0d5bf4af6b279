"""Lists the layers of checks and tests, and the parts in which they run."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from tests.support.plugins.suites import Suite, find_suites

PYTHON: Final = sys.executable
BIN: Final = Path(sys.executable).parent
MAKE_RELEASES: Final = (
    "import sys; from tests.lab import releases; sys.exit(releases.main(*sys.argv[1:]))"
)
SOAK_ARGUMENTS: Final = ("--seed", "58", "--minutes", "2", "--logs", ".dev/soak")
SOURCES: Final = ("dray", "proto")  # dray has links to the programs
SCRIPTS: Final = (
    *("dev.sh", ".ci/run", ".ci/fresh"),
    *(f"packaging/scripts/{name}" for name in ("preinst", "postinst", "prerm")),
    "dray/bundle/builder/files/launcher",
    "cli/workflows/remote/host.sh",
    "tests/vms/tour.sh",
    *(f"packaging/github-action/{name}.sh" for name in ("install", "deploy")),
)


@dataclass(frozen=True, slots=True)
class Layer:
    """One layer, or one part of it.

    Attributes:
        name: What a summary line and `--layer` call it.
        command: What to run; for a layer of tests the folder, see `is_pytest`.
        limit_s: After this long it is ended and has failed.
        is_pytest: Whether it counts tests, or is one check that passes or fails.
        is_static: Whether `--static` runs it.
        is_fast: Whether `--fast` runs it.
        is_optional: Whether it runs only when `--layer` names it, and so never in CI.
        needs_root: Whether it runs as root.
        has_labs: Whether it starts hosts with engines.
        has_daemons: Whether it tests real daemons, and so spends about half of its time waiting.
        part: Which part of the layer it is. The parts share a name and a summary line.
        suites: The suites that have any of its tests.
        after: The layers that must end before it starts, if they are chosen too.
    """

    name: str
    command: Callable[[], list[str]]
    limit_s: float = 900.0
    is_pytest: bool = False
    is_static: bool = False
    is_fast: bool = False
    is_optional: bool = False
    needs_root: bool = False
    has_labs: bool = False
    has_daemons: bool = False
    part: str = ""
    suites: frozenset[Suite] = frozenset({Suite.MAIN})
    after: tuple[str, ...] = ()

    @property
    def full_name(self) -> str:
        """The layer's name with that of the part."""
        return f"{self.name}/{self.part}".rstrip("/")


def _static(name: str, *command: str) -> Layer:
    return Layer(name, lambda: list(command), is_static=True, is_fast=True)


def _mypy() -> list[str]:
    present = [name for name in SOURCES if any(Path(name).rglob("*.py"))]
    return [str(BIN / "mypy"), "--no-error-summary", *present]


def _tests(name: str, limit_s: float, *, fast: bool = False, root: bool = False) -> Layer:
    return Layer(
        name,
        lambda: [PYTHON, "-m", "pytest", "-q", f"tests/{name}"],
        limit_s=limit_s,
        is_pytest=True,
        is_static=name == "conventions",
        is_fast=fast,
        needs_root=root,
    )


def _with_labs(layer: Layer) -> Layer:
    return replace(layer, has_labs=True, has_daemons=True)


def _split(layer: Layer, *patterns: str, labs: tuple[str, ...] = ()) -> list[Layer]:
    """Split a layer of tests into parts, so that they can run side by side.

    Args:
        layer: The whole layer. What no pattern matches stays together in a last part.
        patterns: Each matching path below the layer's directory becomes a part.
        labs: More patterns, for parts that start labs although the layer's other parts do not.
    """
    *pytest, directory = layer.command()
    parts_by_path = {
        path: replace(
            _with_labs(layer) if pattern in labs else layer,
            command=functools.partial(list, (*pytest, str(path))),
            part=path.stem.removeprefix("test_"),
            suites=find_suites(path),
        )
        for pattern in (*patterns, *labs)
        for path in sorted(Path(directory).glob(pattern))
    }
    command = (*pytest, directory, *(f"--ignore={path}" for path in parts_by_path))
    last = replace(
        layer, command=functools.partial(list, command), suites=find_suites(Path(directory))
    )
    return [*parts_by_path.values(), last]


# Measuring costs CPU time, so only the unit layer is measured, and only
# on request.
COVERAGE: Final = Layer(
    "coverage",
    lambda: [PYTHON, "-m", "tests.tools.coverage_report"],
    limit_s=900,
    after=("unit",),
    is_optional=True,
)
LAYERS: Final = (
    # The file systems of other Debian releases, for hosts of the lab: fetched while others compute.
    # The main suite needs only one, for the upgrade from format 1.
    Layer(
        "releases",
        lambda: [PYTHON, "-c", MAKE_RELEASES, "bookworm"],
        needs_root=True,
        part="bookworm",
    ),
    Layer(
        "releases",
        lambda: [PYTHON, "-c", MAKE_RELEASES],
        needs_root=True,
        suites=frozenset({Suite.REST, Suite.LONG}),
    ),
    _static("format", str(BIN / "ruff"), "format", "--check", "--quiet", "--diff", "."),
    _static("lint", str(BIN / "ruff"), "check", "--quiet", "--output-format=concise", "."),
    Layer("types", _mypy, limit_s=2700, is_static=True, is_fast=True),
    _static("imports", PYTHON, "-m", "tests.tools.import_contracts"),
    # Lint, format, compatibility with the baseline, and the generated code.
    _static("proto", PYTHON, "proto/generate.py", "--check"),
    replace(_static("shell", "shellcheck", "--severity=style", *SCRIPTS), is_fast=False),
    *_split(_tests("conventions", 4500, fast=True)),
    *_split(_tests("unit", 4500, fast=True), "scheduler", "node", "dray"),
    *_split(_tests("property", 4500, fast=True)),
    *_split(_tests("simulation", 4500), "gossip", "replication"),
    COVERAGE,
    *_split(_tests("contract", 2700, root=True), "client", labs=("runtime",)),
    *_split(_with_labs(_tests("compatibility", 900, root=True))),
    *_split(
        replace(_tests("integration", 1800, root=True), has_daemons=True),
        "node",
        labs=("network", "cli", "lab", "runtime", "store/test_etcd_network.py"),
    ),
    # Each test of `operating` needs a cluster of its own; the other directories share one.
    *_split(_with_labs(_tests("e2e", 4500, root=True)), "operating/test_*.py", "commands"),
    Layer(
        "soak",
        lambda: [PYTHON, "-m", "benchmarks.soak", *SOAK_ARGUMENTS],
        limit_s=1200,
        needs_root=True,
        has_labs=True,
        suites=frozenset({Suite.LONG}),
        after=(  # it needs most of the CPU
            *("types", "conventions", "unit", "property", "simulation"),
            *("contract", "compatibility", "integration", "e2e"),
        ),
    ),
    Layer(
        "builds",
        lambda: [PYTHON, "-m", "tests.lab", "build"],
        limit_s=7200,
        is_optional=True,
        needs_root=True,
    ),
    replace(
        _tests("upstream", 7200, root=True), is_optional=True, has_labs=True, after=("builds",)
    ),
)
