"""What every verb is given: settings and output streams."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, TextIO

from dray.cli.settings import CliSettings, OutputFormat

if TYPE_CHECKING:
    from dray.cli.views.tables import View

__all__ = ["Context", "tell"]


@dataclass(frozen=True, slots=True)
class Context:
    """What a verb works with.

    Attributes:
        settings: Where the cluster is, and how output looks.
        out: Results: what a pipe reads.
        err: Progress, warnings and errors: what a person reads.
    """

    settings: CliSettings
    out: TextIO
    err: TextIO

    def show(self, view: View) -> None:
        """Write a result in the format that was asked for, by default a table."""
        from dray.cli.screen.render import show

        chosen = self.settings.output_format or OutputFormat.TABLE
        environment = dict(self.settings.environment)
        show(view, chosen, self.out, is_color=self.settings.is_color, environment=environment)

    def warn(self, text: str) -> None:
        """Tell the person something, without touching the results."""
        tell(text, self.err)


def tell(text: str, stream: TextIO) -> None:
    """Write a message for a person: on a terminal no word is cut in two."""
    line = f"dray: {text}"
    if stream.isatty():
        import os
        import textwrap

        columns = os.get_terminal_size(stream.fileno()).columns or 80  # 0: nobody has told it
        columns = max(columns, 20)
        line = textwrap.fill(line, columns, break_long_words=False, break_on_hyphens=False)
    print(line, file=stream, flush=True)
