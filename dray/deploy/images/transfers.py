"""Displays the progress of image pulls and uploads: live on a terminal, plain lines otherwise."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, Self, TextIO

from dray.utils.terminal_text import can_redraw, escape_line, hides_progress

if TYPE_CHECKING:
    from rich.console import RenderableType
    from rich.live import Live

    from dray.views import ImageProgress


REDRAWS_PER_S: Final = 8
NODE_NAMES_SHOWN_MAX: Final = 3
_BYTES_PER_MB: Final = 1_000_000  # as registries and `docker pull` count


@dataclass(slots=True)
class ImageTransferProgress:
    """The progress of one image.

    Attributes:
        verb: "pulling" or "sending".
        done_and_total_bytes_by_node: The done and total bytes by node name; a total of 0 is
            unknown.
        finished_nodes: The nodes that have finished or failed.
    """

    verb: str
    done_and_total_bytes_by_node: dict[str, tuple[int, int]] = field(default_factory=dict)
    finished_nodes: set[str] = field(default_factory=set)

    @property
    def is_finished(self) -> bool:
        """Whether no node is waited for."""
        return self.finished_nodes >= self.done_and_total_bytes_by_node.keys()

    def format_progress(self) -> str:
        """Return the nodes and the byte counts as text."""
        names = sorted(self.done_and_total_bytes_by_node)
        where = ", ".join(names) if len(names) <= NODE_NAMES_SHOWN_MAX else f"{len(names)} nodes"
        done, total = (
            round(sum(counts) / _BYTES_PER_MB)
            for counts in zip(*self.done_and_total_bytes_by_node.values(), strict=True)
        )
        is_known = (
            all(total for _, total in self.done_and_total_bytes_by_node.values())
            and not self.is_finished
        )
        amount = f"{done} of {total} MB" if is_known else f"{done} MB"
        way = "to" if self.verb == "sending" else "on"
        return f"{way} {where}  {amount}"


class TransferDisplay:
    """The progress display for all image transfers of a command."""

    def __init__(self, stream: TextIO, *, is_color: bool = True) -> None:
        """Write to a stream, starting with the first update."""
        self._stream = stream
        self._is_color = is_color
        self._is_terminal = can_redraw(stream)
        self._transfers_by_image: dict[str, ImageTransferProgress] = {}
        self._live_display: Live | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._live_display is not None:
            self._live_display.stop()

    def print_line(self, text: str, *, is_progress: bool = False) -> None:
        """Print a line; a progress line is printed only if the stream is not a terminal."""
        if self._live_display is not None:
            if not is_progress:
                self._live_display.console.print(text, soft_wrap=True)
        elif not (is_progress and (self._is_terminal or hides_progress(self._stream))):
            print(text, file=self._stream, flush=True)

    def warn(self, text: str) -> None:
        """Print a warning."""
        self.print_line(f"dray: warning: {text}")

    def show_pull(self, progress: ImageProgress) -> None:
        """Show what the manager reports of a pull."""
        if progress.summary:
            self.print_line(progress.summary, is_progress=True)
        elif progress.is_finished:
            self.mark_finished(progress.image, progress.node)
        else:
            self.record_progress(
                "pulling", progress.image, progress.node, progress.done_bytes, progress.total_bytes
            )

    def record_progress(
        self, verb: str, image: str, node: str, done_bytes: int, total_bytes: int = 0
    ) -> None:
        """Record a node's progress on an image."""
        if self._is_terminal:
            transfer = self._transfers_by_image.setdefault(image, ImageTransferProgress(verb))
            transfer.done_and_total_bytes_by_node[node] = (done_bytes, total_bytes)
            self._start_live_display()

    def mark_finished(self, image: str, node: str) -> None:
        """Record that a node has finished with an image, successfully or not."""
        if image in self._transfers_by_image:
            self._transfers_by_image[image].finished_nodes.add(node)

    def _start_live_display(self) -> None:
        if self._live_display is not None:
            return
        from rich.live import Live
        from rich.spinner import Spinner

        from dray.utils.rich_console import EscapingConsole

        console = EscapingConsole(self._stream, no_color=not self._is_color)
        spinner = Spinner("dots")
        self._live_display = Live(
            console=console,
            get_renderable=lambda: self._render(spinner),
            refresh_per_second=REDRAWS_PER_S,
        )
        self._live_display.start()

    def _render(self, spinner: RenderableType) -> RenderableType:
        from rich.table import Table
        from rich.text import Text

        table = Table.grid(padding=(0, 1, 0, 0))
        table.add_column(width=1)
        table.add_column(no_wrap=True, overflow="ellipsis")
        for image, transfer in self._transfers_by_image.items():
            mark = Text("✔", "green") if transfer.is_finished else spinner
            line = Text.assemble(
                f"{transfer.verb} ", (escape_line(image), "bold"), f" {transfer.format_progress()}"
            )
            table.add_row(mark, line)
        return table
