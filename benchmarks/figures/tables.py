"""Turns results into the Markdown of the README and of the page of results. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from benchmarks.figures.model import Benchmark, Figure, Result, find_origin

_MARKED: Final = re.compile(r"(<!-- table: figures -->\n).*?(?=<!-- end -->)", re.DOTALL)


def format_number(value: float) -> str:
    """Return a number with two significant digits, or with all before its decimal point."""
    rounded = float(f"{value:.2g}")
    return f"{value:,.0f}" if rounded >= 10 else f"{rounded:g}"


def format_cells(benchmark: Benchmark, figure: Figure, result: Result) -> list[str]:
    """Return dray's value, the baseline's and their ratio; a better baseline is bold."""

    def format_value(value: float) -> str:
        return f"{format_number(value)} {figure.unit}".replace(" /", "/").strip()

    value = figure.read(result)
    if figure.read_baseline is None:
        return [format_value(value)]
    other = figure.read_baseline(result)
    cells = [format_value(value), format_value(other)]
    is_better = other > value if figure.is_higher_better else other < value
    if is_better and not benchmark.subject and cells[0] != cells[1]:
        cells[1] = f"**{cells[1]}**"
    has_ratio = figure.unit and value and other  # counts come from different numbers of requests
    return [*cells, f"{format_number(value / other)} ×" if has_ratio else ""]


def format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table in Markdown."""
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]])


def render_readme(benchmarks: Sequence[Benchmark], results: Mapping[str, Result]) -> str:
    """Return the README's two tables, without the rows that have no result."""
    ordinary, failures = [], []
    for benchmark in benchmarks:
        for figure in benchmark.figures if benchmark.name in results else ():
            if figure.is_in_readme or figure.failure_text:
                own, *others = format_cells(benchmark, figure, results[benchmark.name])
                cells = [own, benchmark.baseline, *(others or ("", ""))]
                rows = failures if figure.failure_text else ordinary
                rows.append([figure.failure_text or figure.text, *cells])
    columns = ("dray", "compared with", "its figure", "ratio")
    tables = {"on an ordinary day": ordinary, "on the day of a failure": failures}
    return "\n\n".join(format_table([title, *columns], rows) for title, rows in tables.items())


def render_sections(benchmarks: Sequence[Benchmark], results: Mapping[str, Result]) -> str:
    """Return a section for each benchmark, also without a result, since other pages link to it."""
    return "\n\n".join(
        paragraph
        for benchmark in benchmarks
        for paragraph in _list_paragraphs(benchmark, results.get(benchmark.name))
    )


def _list_paragraphs(benchmark: Benchmark, result: Result | None) -> Iterator[str]:
    yield f"## {benchmark.title}"
    if result is None:
        command = f"python -m benchmarks.{benchmark.command}"
        yield f"There is no current result. To measure it, run `{command}`."
        return
    yield benchmark.method
    header = ["", benchmark.subject or "dray"]
    if benchmark.baseline:
        header += [benchmark.baseline, "ratio"]
    rows = [
        [figure.text, *format_cells(benchmark, figure, result)]
        for figure in benchmark.figures
        if not figure.is_in_readme
    ]
    yield format_table(header, rows)
    origin = find_origin(result)
    yield (
        "The [README](../../README.md#figures) has more of this run. "
        * benchmark.is_in_readme
        + f"From `{origin['command']}` at commit {origin['commit']} ({origin['machine']}; "
        f"load {origin['load']:.1f} before the run): [raw result]({benchmark.name}.json)."
    )


def replace_marked(page: str, text: str) -> str:
    """Return a page with new text between its markers."""
    replaced, count = _MARKED.subn(lambda match: f"{match[1]}\n{text}\n\n", page)
    if count != 1:
        raise ValueError("the page needs one `<!-- table: figures -->`, and then `<!-- end -->`")
    return replaced
