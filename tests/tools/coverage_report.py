"""Reports the line coverage that earlier layers measured, by package.

Each file's missed lines go to `.dev/coverage.txt`.
"""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from typing import Final

import coverage

from tests.tools.layers import COVERAGE
from tests.tools.runner import NOTE

DETAILS: Final = Path(".dev/coverage.txt")


def main() -> int:
    """Print the summary as notes of the layer; return 1 if nothing was measured."""
    measured = coverage.Coverage()
    measured.combine()
    paths = sorted(measured.get_data().measured_files())
    layers = " and ".join(COVERAGE.after)
    if not paths:
        print(f"nothing was measured: also choose {layers} with --layer")
        return 1
    total: Counter[str] = Counter()
    missed: Counter[str] = Counter()
    details = []
    for path in paths:
        _, statements, _, missing, ranges = measured.analysis2(path)
        package = Path(path).parts[0]
        total[package] += len(statements)
        missed[package] += len(missing)
        details += [f"{path}: {ranges}\n"] if missing else []
    DETAILS.parent.mkdir(exist_ok=True)
    DETAILS.write_text("".join(details))
    shares = (f"{name} {1 - missed[name] / count:.0%}" for name, count in total.items())
    share = 1 - missed.total() / total.total()
    print(f"{NOTE}{layers} tests run {share:.1%} of {total.total():,} statements")
    print(f"{NOTE}{', '.join(shares)}; missed lines are in {DETAILS}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
