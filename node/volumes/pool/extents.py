"""Measures the space that some subvolumes hold and others do not, from the trees of btrfs.

Quotas would know it, but slow down every snapshot. This reads all metadata instead, so it runs as a
process of low priority: `python -m dray.node.volumes.pool.extents`, with JSON as input and output.
"""

from __future__ import annotations

import json
import shutil
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from dray.node.volumes.pool import btrfs

SAMPLES_MAX: Final = 200_000  # about; it bounds the memory, and a small pool is measured exactly
_HASH_FACTOR: Final = 0x9E3779B97F4A7C15  # spreads aligned addresses evenly over 64 bits


def measure_held(root: Path, groups: Sequence[Sequence[Path]], others: Sequence[Path]) -> list[int]:
    """Return the bytes of files that each group refers to and `others` do not. Blocks.

    A subvolume of a group may be removed meanwhile.
    """
    step_bytes = shutil.disk_usage(root).total // SAMPLES_MAX
    shared = {identity for path in others for identity, _ in _sample_extents(path, step_bytes)}
    totals = []
    for group in groups:
        held: dict[int, int] = {}
        for path in group:
            try:
                held.update(_sample_extents(path, step_bytes))
            except FileNotFoundError:
                continue
        totals.append(sum(size for identity, size in held.items() if identity not in shared))
    return totals


def _sample_extents(subvolume: Path, step_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield all large extents, and small ones that stand for the rest; the same in any snapshot."""
    for identity, size_bytes in btrfs.list_extents(subvolume):
        if (identity * _HASH_FACTOR % 2**64) * step_bytes >> 64 < size_bytes:
            yield identity, max(size_bytes, step_bytes)


def main() -> None:
    """Read the arguments of `measure_held`, and print its result."""
    root, groups, others = json.load(sys.stdin)
    paths = [list(map(Path, group)) for group in groups]
    json.dump(measure_held(Path(root), paths, list(map(Path, others))), sys.stdout)


if __name__ == "__main__":
    main()
