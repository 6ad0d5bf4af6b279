"""Reads the result files, and the pages that are generated from them."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Final

from benchmarks.figures.model import Result
from benchmarks.figures.published import BENCHMARKS
from benchmarks.figures.tables import render_readme, render_sections, replace_marked

TOP: Final = Path(__file__).parents[2]
RESULTS: Final = TOP / "benchmarks" / "results"


def read_results(directory: Path) -> dict[str, Result]:
    """Return the results in a directory, by name."""
    return {path.stem: json.loads(path.read_text()) for path in directory.glob("*.json")}


def generate_pages() -> dict[Path, str]:
    """Return the pages as the results make them."""
    results = read_results(RESULTS)
    renderers = {TOP / "README.md": render_readme, RESULTS / "README.md": render_sections}
    return {
        path: replace_marked(path.read_text(), render(BENCHMARKS, results))
        for path, render in renderers.items()
    }
