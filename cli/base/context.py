"""Defines the context that every command receives: its settings and output streams."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, TextIO

from dray.addresses import HostPort
from dray.cli.base.settings import CliSettings, OutputFormat
from dray.contexts.store import ContextStore, config_directory
from dray.response_warnings import label_warning, receive_warnings
from dray.utils.terminal_text import escape_controls, escape_stream

if TYPE_CHECKING:
    from dray.cli.views.tables import View
    from dray.client import Client


@dataclass(frozen=True, slots=True)
class Context:
    """The settings and output streams of one command.

    Attributes:
        settings: Connection and output settings.
        out: Standard output, for results.
        err: Standard error, for progress, warnings and errors.
    """

    settings: CliSettings
    out: TextIO
    err: TextIO

    def __post_init__(self) -> None:
        """Escape control characters in everything that the command prints."""
        object.__setattr__(self, "out", escape_stream(self.out))
        object.__setattr__(self, "err", escape_stream(self.err, self.settings.progress))

    @property
    def is_color(self) -> bool:
        """Whether output to a terminal may use colours."""
        return self.settings.is_color

    @property
    def is_table(self) -> bool:
        """Whether results are printed for people, rather than as JSON or YAML."""
        return self.settings.output_format in (None, OutputFormat.TABLE)

    @property
    def saved_contexts(self) -> ContextStore:
        """The clusters that this user has logged in to."""
        return ContextStore(config_directory(dict(self.settings.environment)))

    def call[T](self, calls: Callable[[Client], Awaitable[T]]) -> T:
        """Run calls to the cluster with `call_cluster`; gRPC is imported only now."""
        from dray.cli.base.connection import call_cluster

        return call_cluster(self, calls)

    def unix_s(self) -> float:
        """Return the wall-clock time, from which views compute ages."""
        from dray.clock import SystemClock

        return SystemClock().unix_s()

    def print_result(self, view: View) -> None:
        """Write a result in the format that was asked for, by default a table."""
        from dray.cli.base.render import write_view

        chosen = self.settings.output_format or OutputFormat.TABLE
        environment = dict(self.settings.environment)
        write_view(view, chosen, self.out, is_color=self.settings.is_color, environment=environment)

    def print_text(self, text: str, fields: object, format_flag: str | None) -> None:
        """Write text that contains a token, or `fields` if `--format` asks for JSON or YAML.

        `DRAY_FORMAT` does not apply, so that `$(dray token)` is always the token.
        """
        from dray.cli.base.render import write_json_or_yaml

        chosen = OutputFormat(format_flag or OutputFormat.TABLE)
        if chosen is OutputFormat.TABLE:
            print(text, file=self.out, flush=True)
        else:
            write_json_or_yaml(fields, chosen, self.out)

    def print_warnings(self) -> contextlib.AbstractContextManager[object]:
        """Return the block in which each warning of a response is printed, once."""

        def show(warning: str) -> None:
            with contextlib.suppress(OSError):  # a closed stream must not fail the call
                self.warn(label_warning(warning))

        return receive_warnings(show)

    def warn(self, text: str) -> None:
        """Print a message to standard error."""
        print_message(text, self.err)


def print_message(text: str, stream: TextIO) -> None:
    """Print a message with the `dray:` prefix, word-wrapped on a terminal."""
    print_wrapped(f"dray: {text}", stream)


def print_wrapped(text: str, stream: TextIO, *, indent: int = 0) -> None:
    """Print prose; a terminal gets it broken between words, with further lines indented."""
    line = escape_controls(text)
    if stream.isatty():
        import textwrap

        columns = os.get_terminal_size(stream.fileno()).columns or 80  # 0: the size was never set
        columns = max(columns, 20)
        wrapper = textwrap.TextWrapper(
            columns, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False
        )
        line = "\n".join(map(wrapper.fill, line.split("\n")))
    print(line, file=stream, flush=True)


def reload_context(context: Context, host: HostPort) -> Context:
    """Return the context with which a long-running command reconnects.

    The saved context is read again: its certificate or CA may have expired and been renewed by
    another process.

    Args:
        context: The context of the previous connection.
        host: The scheduler to try first.

    Raises:
        UsageError: The saved context was removed meanwhile.
    """
    settings = context.settings
    saved, index = settings.context, settings.hosts.index(host)
    if saved is not None:
        saved = context.saved_contexts.read(saved.name)
    hosts = settings.hosts[index:] + settings.hosts[:index]
    return replace(context, settings=replace(settings, hosts=hosts, context=saved))
