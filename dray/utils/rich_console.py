"""A Rich console that keeps its own styles, and escapes control characters in the text."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, TextIO

from rich.console import Console, ConsoleOptions, RenderableType
from rich.segment import Segment

from dray.utils.terminal_text import escape_controls, get_raw_stream


class EscapingConsole(Console):
    """The console of all tables and live displays.

    Rich measures table cells before this escapes them. Escape a cell first, or its end is cropped.
    """

    def __init__(self, stream: TextIO, **options: Any) -> None:
        """Write to a stream, and interpret no markup in the text."""
        super().__init__(
            file=get_raw_stream(stream), highlight=False, markup=False, emoji=False, **options
        )

    def render(
        self, renderable: RenderableType, options: ConsoleOptions | None = None
    ) -> Iterable[Segment]:
        """Yield the segments of a renderable; Rich marks its own cursor movements as `control`."""
        for segment in super().render(renderable, options):
            yield (
                segment
                if segment.control
                else Segment(escape_controls(segment.text), segment.style)
            )

    def on_broken_pipe(self) -> None:
        """Let the error propagate, so that dray chooses the exit status."""
        raise BrokenPipeError
