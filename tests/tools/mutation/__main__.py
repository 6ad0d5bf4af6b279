"""Runs the mutants of each area in a sandboxed copy of the repository, and lists the survivors."""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from typing import Final

from tests.tools.mutation.areas import AREAS

TOP: Final = Path(__file__).resolve().parents[3]
WORK: Final = TOP / ".dev/mutation"
COPY: Final = WORK / "tree"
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


def report(area: str, state: dict, accepted: dict[str, str]) -> bool:
    """Print an area's figures, and return whether exactly its accepted mutants have survived."""
    lines, verdicts = state["mutants"], state["verdicts"]
    survivors = [name for name in lines if not verdicts[name]["caught_by"]]
    unexplained = [name for name in survivors if name not in accepted]
    outdated = [name for name in accepted if name not in survivors]
    print(
        f"{area}: {len(lines)} mutants, {len(lines) - len(survivors)} caught,"
        f" {len(survivors) - len(unexplained)} accepted, {len(unexplained)} to examine"
    )
    for name in unexplained:
        print(f"  line {lines[name]}, {len(verdicts[name]['passed'])} tests pass: {name}")
    for name in outdated:
        print(f"  no longer a survivor; remove it from {ACCEPTED.name}: {name}")
    return not unexplained and not outdated


def main() -> int:
    """Run the chosen areas one after the other, at the lowest priority."""
    parser = argparse.ArgumentParser(prog="./dev.sh mutate", description=__doc__)
    parser.add_argument("areas", nargs="*", metavar="AREA", help=", ".join(AREAS))
    parser.add_argument("--fresh", action="store_true", help="ignore the results of earlier runs")
    arguments = parser.parse_args()
    if unknown := set(arguments.areas) - set(AREAS):
        parser.error(f"there is no area {min(unknown)}; choose from {', '.join(AREAS)}")
    os.nice(19)
    copy_repository()
    accepted = tomllib.loads(ACCEPTED.read_text())
    is_clean = True
    for area in arguments.areas or AREAS:
        state_path = WORK / f"{area}.json"
        if arguments.fresh:
            state_path.unlink(missing_ok=True)
        session = (sys.executable, "-m", "tests.tools.mutation.session", area, str(state_path))
        if subprocess.run([*SANDBOX, *session], check=False).returncode == 0:
            is_clean &= report(area, json.loads(state_path.read_text()), accepted.get(area, {}))
        else:
            print(f"{area}: the run has failed")
            is_clean = False
        sys.stdout.flush()
    return 0 if is_clean else 1


if __name__ == "__main__":
    sys.exit(main())
