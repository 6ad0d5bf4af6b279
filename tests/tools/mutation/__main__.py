"""Runs mutants in a sandboxed copy of the repository, and lists the survivors."""

from __future__ import annotations

import argparse
import ast
import gc
import json
import os
import random
import shutil
import subprocess
import sys
import tomllib
from dataclasses import asdict
from pathlib import Path
from typing import Final

from tests.tools.mutation.call_graph import CallGraph, build_outline
from tests.tools.mutation.conditions import Mutant, list_mutants
from tests.tools.mutation.targets import Targets
from tests.tools.mutation.traces import save_json

TOP: Final = Path(__file__).resolve().parents[3]
WORK: Final = TOP / ".dev/mutation"
COPY: Final = WORK / "tree"
RESULTS: Final = WORK / "results"
SOURCE: Final = ("cli", "docker_api", "dray", "host", "node", "scheduler")
GENERATED: Final = "dray/api/"
ACCEPTED: Final = Path(__file__).with_name("accepted.toml")
# A mutant of code that deletes files or kills processes may choose the wrong ones. It runs without
# root, sees no other process and no network, and can write only to /tmp and the work directory.
SANDBOX: Final = (
    *("bwrap", "--unshare-all", "--uid", "1000", "--gid", "1000", "--die-with-parent"),
    *("--ro-bind", "/", "/", "--dev", "/dev", "--proc", "/proc"),
    *("--tmpfs", "/run", "--tmpfs", "/tmp", "--setenv", "TMPDIR", "/tmp"),  # noqa: S108
    *("--ro-bind", str(TOP), str(TOP), "--bind", str(WORK), str(WORK), "--chdir", str(COPY)),
)


def copy_repository() -> None:
    """Update the copy, so that the repository can be edited during a run. It keeps its bytecode."""
    listing = ("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard")
    names = subprocess.check_output(listing, cwd=TOP, text=True).split("\0")[:-1]
    for path in list(COPY.rglob("*.py")):
        if not (TOP / path.relative_to(COPY)).exists():
            path.unlink()
    for name in (name for name in names if os.path.lexists(TOP / name)):
        (COPY / name).parent.mkdir(parents=True, exist_ok=True)
        (COPY / name).unlink(missing_ok=True)
        shutil.copy2(TOP / name, COPY / name, follow_symlinks=False)


def find_mutants(prefixes: list[Path]) -> dict[Mutant, bool]:
    """Return the mutants of the targets below some paths, and whether each removes a guard."""
    files = (file for directory in SOURCE for file in (COPY / directory).rglob("*.py"))
    paths = sorted(str(file.relative_to(COPY)) for file in files)
    modules = {
        path: ast.parse((COPY / path).read_bytes())
        for path in paths
        if not path.startswith(GENERATED)
    }
    targets = Targets(CallGraph({path: build_outline(tree) for path, tree in modules.items()}))
    mutants, count = {}, 0
    for path in (path for path in modules if is_below(path, prefixes)):
        names = {name for module, name in targets.functions if module == path}
        count += len(names)
        for function, found in list_mutants(path, modules[path], names):
            guards = targets.find_guards(path, function)
            mutants |= {mutant: (node, mutant.value) in guards for node, mutant in found}
    print(f"{count} functions have {len(mutants)} mutants; {sum(mutants.values())} remove a guard")
    return mutants


def is_below(path: str, prefixes: list[Path]) -> bool:
    """Return whether a module is one of the chosen paths or below one; none: all are chosen."""
    return not prefixes or any(map(Path(path).is_relative_to, prefixes))


def draw_sample(guards: list[Mutant], count: int, seed: int) -> list[Mutant]:
    """Draw guards at random. Each has its own lot, so an edit elsewhere keeps most of a sample."""
    lots = {guard: random.Random(f"{seed} {guard.name}").random() for guard in guards}
    return sorted(sorted(guards, key=lots.get)[:count], key=guards.index)


def report(mutants: list[Mutant], verdicts: dict, accepted: dict[str, str]) -> bool:
    """Print the figures, and return whether exactly the accepted mutants have survived."""
    survivors = {
        mutant.name: mutant for mutant in mutants if not verdicts[mutant.name]["caught_by"]
    }
    unexplained = [mutant for name, mutant in survivors.items() if name not in accepted]
    outdated = [name for name in accepted if name not in survivors]
    print(
        f"{len(mutants)} mutants: {len(mutants) - len(survivors)} caught,"
        f" {len(survivors) - len(unexplained)} accepted, {len(unexplained)} to examine"
    )
    for mutant in unexplained:
        passed = verdicts[mutant.name]["passed"]
        print(f"  line {mutant.line}, {len(passed)} tests pass: {mutant.name}")
    for name in outdated:
        print(f"  no longer a survivor; remove it from {ACCEPTED.name}: {name}")
    return not unexplained and not outdated


def main() -> int:
    """Choose the mutants, judge them in the sandbox, and report."""
    parser = argparse.ArgumentParser(prog="./dev.sh mutate", description=__doc__)
    parser.add_argument("paths", nargs="*", type=Path, metavar="PATH", help="a module or directory")
    parser.add_argument("--sample", type=int, metavar="N", help="only N guards, drawn at random")
    parser.add_argument("--seed", type=int, default=0, help="of the sample")
    parser.add_argument("--fresh", action="store_true", help="ignore the results of earlier runs")
    arguments = parser.parse_args()
    gc.disable()  # the syntax trees are needed to the end, and collections would double the time
    copy_repository()
    is_guard = find_mutants(arguments.paths)
    if not is_guard:
        parser.error("there is nothing to mutate; give paths from the top of the repository")
    mutants = list(is_guard)
    accepted = tomllib.loads(ACCEPTED.read_text())
    accepted = {
        name: why for name, why in accepted.items() if is_below(name.split()[0], arguments.paths)
    }
    if arguments.sample is not None:
        mutants = draw_sample(list(filter(is_guard.get, mutants)), arguments.sample, arguments.seed)
        accepted = {m.name: accepted[m.name] for m in mutants if m.name in accepted}
    if arguments.fresh and RESULTS.exists():
        shutil.rmtree(RESULTS)
    save_json(RESULTS / "mutants.json", [asdict(mutant) for mutant in mutants])
    sys.stdout.flush()
    session = (sys.executable, "-m", "tests.tools.mutation.session", str(RESULTS))
    if subprocess.run([*SANDBOX, *session], check=False).returncode != 0:
        sys.exit("the mutation run has failed")
    verdicts = json.loads((RESULTS / "verdicts.json").read_text())
    return 0 if report(mutants, verdicts, accepted) else 1


if __name__ == "__main__":
    sys.exit(main())
