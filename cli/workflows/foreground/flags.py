"""Defines the flags that keep `dray up` in the foreground, and checks their combinations."""

from __future__ import annotations

import argparse

from dray.cli.base.arguments import DEFAULT_WAIT_TIMEOUT, parse_duration_s, reports_as_compose
from dray.errors import UsageError


def add_attach_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags."""
    parser.add_argument(
        "--exit-code-from",
        metavar="SERVICE",
        help="as --abort-on-container-exit, but exit with this service's code",
    )
    aborting = parser.add_mutually_exclusive_group()
    for event, verb in (("exit", "exits"), ("failure", "fails")):
        aborting.add_argument(
            f"--abort-on-container-{event}",
            action="store_true",
            help=f"follow the logs; when a container {verb}, stop the rest and exit with its code",
        )
    for flag, text in (("--attach", "only this service"), ("--no-attach", "all but this service")):
        parser.add_argument(
            flag,
            action="append",
            default=[],
            metavar="SERVICE",
            help=f"follow the logs of {text}; repeat for more",
        )
    for flag, text in (
        ("--attach-dependencies", "also those of the named services' dependencies"),
        ("--no-log-prefix", "without the names of tasks"),
        ("--timestamps", "with the time of each line"),
    ):
        parser.add_argument(flag, action="store_true", help=f"follow the logs, {text}")


def check_attach_flags(args: argparse.Namespace) -> bool:
    """Return whether the flags keep `up` in the foreground; refuse contradictions."""
    aborts = args.exit_code_from or args.abort_on_container_exit or args.abort_on_container_failure
    formats_logs = args.no_attach or args.no_log_prefix or args.timestamps
    is_background = args.detach or args.wait
    is_attached = aborts or args.attach or args.attach_dependencies
    is_compose = reports_as_compose(args)
    is_default = is_compose and not (args.watch or args.no_start)
    if not (is_attached or ((formats_logs or is_default) and not is_background)):
        return False
    if is_background or args.watch:
        raise UsageError(
            "--detach, --wait and --watch cannot be combined with flags that follow the logs",
            hint="use `dray logs -f` or `dray wait` beside them",
        )
    if args.attach and args.attach_dependencies:
        raise UsageError("--attach cannot be combined with --attach-dependencies")
    if not is_compose and args.timeout != parse_duration_s(DEFAULT_WAIT_TIMEOUT):
        raise UsageError(
            "--timeout does not set the time that containers get to stop, as it does in Compose",
            hint="use -t for that, or --wait-timeout to limit their start",
        )
    return not args.dry_run
