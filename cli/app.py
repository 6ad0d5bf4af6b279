"""Parses the command line, runs the verb that it names, and turns errors into exit statuses.

For a fast start it is built on argparse, and a verb's module is imported only when that verb is
run. A fresh process that imports the parser took, best of 21 interleaved runs on two busy cores:
no parser 14 ms, argparse 37, click 8.5 164, typer 0.29 226, cyclopts 5.4 312. The budget of
`dray --help` is 50 ms; `benchmarks/client/cli_start.py` measures it.
"""

from __future__ import annotations

import errno
import gc
import io
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Final

from dray.cli.base.exit_status import ExitCode, exit_code_of
from dray.cli.parser.aliases import expand_aliases, raise_unknown_arguments
from dray.cli.parser.builder import build_parser, import_command
from dray.cli.parser.tree import (
    PREFIXES,
)
from dray.errors import DrayError

# Allocations between garbage collections. Commands are short-lived, so collecting is wasted time.
GC_THRESHOLD: Final = 100_000


def main(
    arguments: Sequence[str] | None = None, environment: Mapping[str, str] | None = None
) -> int:
    """Run one command and return its exit status.

    Args:
        arguments: The command line after the program's name; None: that of the process.
        environment: The environment; None: that of the process.
    """
    if sys.stdin is None:  # it is closed, as in some git hooks; a socket must not get its number
        sys.stdin = open(os.devnull, encoding="utf-8")  # noqa: SIM115 - it stays open
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # Only a file's name can fail to encode: it may have bytes that are not UTF-8.
            stream.reconfigure(encoding="utf-8", errors="replace")
    try:
        status = _parse_and_run(sys.argv[1:] if arguments is None else arguments, environment)
        sys.stdout.flush()
    except DrayError as error:
        return _report_error(str(error), exit_code_of(error))
    except KeyboardInterrupt:
        return _report_error("interrupted", ExitCode.INTERRUPTED)
    except BrokenPipeError:
        return _discard_buffered_stdout(ExitCode.OUTPUT_CLOSED)
    except OSError as error:
        prefix = f"{error.filename}: " if error.filename else ""
        if error.errno == errno.ENOSPC and not prefix:
            prefix = "cannot write the output: "
        elif error.errno == errno.ENOENT and not prefix and _has_lost_working_directory():
            text = 'the working directory was removed or replaced (enter it again: cd "$PWD")'
            return _report_error(text, ExitCode.REFUSED)
        return _discard_buffered_stdout(
            _report_error(f"{prefix}{error.strerror}", ExitCode.REFUSED)
        )
    return status


def _has_lost_working_directory() -> bool:
    """Return whether it has no path, as after a node has unmounted a volume from it."""
    try:
        os.getcwd()
    except FileNotFoundError:
        return True
    return False


def _parse_and_run(arguments: Sequence[str], environment: Mapping[str, str] | None) -> int:
    parser = build_parser()
    parser.command_line = expand_aliases(arguments)
    args, rest = parser.parse_known_args(parser.command_line)
    verb: str | None = args.verb
    if rest:
        raise_unknown_arguments(verb or "", rest)
    if verb is None or verb in PREFIXES:
        parser.actions.choices.get(verb, parser).print_help()
        return ExitCode.USAGE
    module = import_command(verb)
    from dray.cli.base.context import Context, print_message
    from dray.cli.base.settings import CliSettings

    if not hasattr(args, "settings"):  # daemons keep their own GC settings
        gc.set_threshold(GC_THRESHOLD)
    gc.enable()
    settings = CliSettings.load(vars(args), environment)
    if hasattr(args, "files"):  # a command for Compose projects
        terminal, compose = sys.stderr.isatty(), verb == "compose"
        for warning in settings.list_display_warnings(is_terminal=terminal, is_compose=compose):
            print_message(f"warning: {warning}", sys.stderr)
    context = Context(settings, sys.stdout, sys.stderr)
    try:
        with context.print_warnings():
            status: int = module.run(args, context)
    except ModuleNotFoundError as error:
        from dray.cli.base.daemon_launcher import explain_missing_dependency

        if explained := explain_missing_dependency(error):
            raise explained from error
        raise
    return status


def _report_error(text: str, status: ExitCode) -> ExitCode:
    """Print why the command failed to standard error, in one line without a traceback."""
    try:
        from dray.cli.base.context import print_message

        print_message(text, sys.stderr)
    except BrokenPipeError:
        return ExitCode.OUTPUT_CLOSED
    return status


def _discard_buffered_stdout(status: ExitCode) -> ExitCode:
    """Discard buffered output, which the interpreter would fail to flush at exit."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    return status
