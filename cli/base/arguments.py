"""Defines the flags and argument types that several commands share."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.settings import OutputFormat
from dray.errors import InvalidRequest
lazy from dray.cli.base.times import parse_time

if TYPE_CHECKING:
    from dray.deploy.files import FileSelection
    from dray.model import Retention

DEFAULT_WAIT_TIMEOUT: Final = "5m"
WAIT_TIMEOUT_S_MAX: Final = 7 * 86_400.0  # for `--wait-timeout 0`, which has no limit in Compose


def parse_duration_s(text: str) -> float:
    """Return the seconds of an argument such as 1m30s; a bare number is seconds, too."""
    from dray.units import parse_duration

    try:
        return float(text) if text.isdecimal() else parse_duration(text)
    except InvalidRequest as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def parse_keep(text: str) -> Retention:
    """Return the backups that an argument such as 7 or daily=14,monthly=12 keeps."""
    from dray.data.retention import parse_retention

    try:
        return parse_retention(text)
    except InvalidRequest as error:
        raise argparse.ArgumentTypeError(str(error)) from error


def parse_past_time(text: str) -> float:
    """Parse the value of `--since` or `--until` into Unix time; see `parse_time`."""
    from dray.clock import SystemClock

    return parse_time(text, SystemClock().unix_s())


def parse_past_time_ns(text: str) -> int:
    """Parse a time into Unix nanoseconds, of which a float would lose the last digits."""
    unix_ns = round(parse_past_time(text) * 1e6) * 1_000
    if exact := re.fullmatch(r"([0-9]+|.*:[0-9]{2})\.([0-9]+)(Z|[+-].*)?", text):
        seconds, fraction, zone = exact.groups("")
        unix_ns = int(parse_past_time(seconds + zone)) * 10**9 + int(f"{fraction:0<9.9}")
    return max(1, min(unix_ns, 2**63 - 1))  # the API's range, in which 0 is the end


def parse_revision(text: str) -> int:
    """Return the number of a revision."""
    if not text.isdecimal() or len(text) > 18:
        raise argparse.ArgumentTypeError(f"{text[:40]!r} is not a revision")
    return int(text)


def parse_scale_argument(text: str) -> tuple[str, int]:
    """Return the service and the number of `SERVICE=REPLICAS`."""
    name, _, number = text.partition("=")
    if not name or not number.isdecimal() or len(number) > 9:
        raise argparse.ArgumentTypeError(
            f"{text[:80]!r} must have the form SERVICE=REPLICAS, for example web=3"
        )
    return name, int(number)


def add_actions(parser: argparse.ArgumentParser, *, required: bool = True) -> Any:
    """Return the subparsers of a command with actions; the chosen one is `args.action`."""
    return parser.add_subparsers(
        title="actions", metavar="ACTION", dest="action", required=required
    )


def add_show_values_flag(parser: argparse.ArgumentParser) -> None:
    """Add `--show-values` to a command that prints differences."""
    parser.add_argument(
        "--show-values",
        action="store_true",
        help="also print the values of variables, commands and labels",
    )


def add_format_flag(
    parser: argparse.ArgumentParser, *formats: OutputFormat, default: str | None = None
) -> None:
    """Add `--format`.

    Args:
        formats: The formats that the command supports; all if none is given.
        default: `argparse.SUPPRESS` if both a command and its action have the flag.
    """
    names = [output_format.value for output_format in formats or OutputFormat]
    parser.add_argument("--format", choices=names, default=default, help="output format")


def add_template_flag(parser: argparse.ArgumentParser) -> None:
    """Add Docker's `--format`, as `args.template`."""
    parser.add_argument(
        "--format",
        dest="template",
        default="",
        metavar="FORMAT",
        help="table, json, a Go template, or `table` and a template",
    )


def add_compose_load_flags(
    parser: argparse.ArgumentParser, *, directory: str, profile: str, env_file: str
) -> None:
    """Add `--project-directory`, `--profile` and `--env-file`, with the given help texts."""
    parser.add_argument("--project-directory", metavar="DIR", help=directory)
    for flag, metavar, text in (("profile", "NAME", profile), ("env-file", "FILE", env_file)):
        name = f"{flag.replace('-', '_')}s"
        parser.add_argument(f"--{flag}", dest=name, action="append", metavar=metavar, help=text)


def add_compose_flags(parser: argparse.ArgumentParser, *, has_short_project: bool = True) -> None:
    """Add the `docker compose` flags that select and load a project."""
    parser.add_argument(
        "-f",
        "--file",
        dest="files",
        action="append",
        metavar="FILE",
        help="Compose file; repeat to merge (default: $COMPOSE_FILE, compose.yaml here or above)",
    )
    short = ["-p"] if has_short_project else []
    parser.add_argument(*short, "--project-name", metavar="NAME", help="name of the project")
    add_compose_load_flags(
        parser,
        directory="base directory of relative paths",
        profile='profile to activate; repeat for more, "*" means all',
        env_file="variables in place of .env; repeat for more",
    )
    parser.add_argument(
        "--allow-ignored",
        action="store_true",
        help="continue although dray ignores some keys; they are listed",
    )


def select_files(args: argparse.Namespace) -> FileSelection:
    """Return what the flags of `add_compose_flags` name."""
    from dray.deploy.files import FileSelection

    return FileSelection(
        args.files or (),
        args.project_name,
        args.project_directory,
        args.env_files or (),
        args.profiles or (),
        args.allow_ignored,
    )


def reports_as_compose(args: argparse.Namespace) -> bool:
    """Return whether the command waits, prints and exits as Compose does, in `dray compose`.

    It must not decide what a command changes: both spellings have one effect.
    """
    return getattr(args, "is_compose", False)


def add_wait_flags(parser: argparse.ArgumentParser) -> None:
    """Add `--detach` and `--timeout`."""
    parser.add_argument("-d", "--detach", action="store_true", help="do not wait for the result")
    add_timeout_flag(parser, "how long to wait; the operation continues afterwards")


def add_stop_flags(parser: argparse.ArgumentParser) -> None:
    """Add `-t` and the wait flags, for commands that stop containers; see `read_stop_grace_s`."""
    parser.add_argument(
        "-t",
        "--stop-timeout",
        type=parse_duration_s,
        metavar="DURATION",
        help="time between the stop signal and SIGKILL (default: stop_grace_period)",
    )
    add_wait_flags(parser)


def read_stop_grace_s(args: argparse.Namespace, warn: Callable[[str], None]) -> float | None:
    """Return the value of `-t`; warn if `--timeout` looks like Compose's long form of it."""
    grace_s: float | None = args.stop_timeout
    if grace_s is None and isinstance(args.timeout, _BareSeconds):
        seconds = f"{args.timeout:g}"
        warn(
            f"warning: --timeout only limits how long dray waits; write -t {seconds} for the time "
            f"that containers get to stop, as in docker compose, or else --timeout {seconds}s"
        )
    return grace_s


class _BareSeconds(float):
    """A duration without a unit, the only form that `docker compose` accepts."""


def _parse_timeout_s(text: str) -> float:
    return _BareSeconds(text) if text.isdecimal() else parse_duration_s(text)


def add_timeout_flag(
    parser: argparse.ArgumentParser, text: str, default: str = DEFAULT_WAIT_TIMEOUT
) -> None:
    """Add `--timeout`, with a help text to which the default is appended."""
    parser.add_argument(
        "--timeout",
        type=_parse_timeout_s,
        default=parse_duration_s(default),
        metavar="DURATION",
        help=f"{text} (default: {default})",
    )


def add_ready_timeout_flag(parser: argparse.ArgumentParser) -> None:
    """Add `--ready-timeout`, for commands that switch nodes to another release; 0: the default."""
    parser.add_argument(
        "--ready-timeout",
        type=parse_duration_s,
        default=0.0,
        metavar="DURATION",
        help="how long a restarted daemon may take to become ready (default: 15s); with more, a "
        "release that hangs makes tasks move",
    )
