"""Send the cluster's problems to chat, mail or a webhook, and silence them.

The leader sends one message for problems that begin together, and another when they have ended.
A target's URL is stored encrypted, and is never shown again.
"""

from __future__ import annotations

import argparse
import sys

from dray.cli.base.arguments import add_actions, add_format_flag, parse_duration_s
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DrayError, ErrorCode, NotFound, UsageError
from dray.utils.utf8 import NotUtf8, decode_text

EXAMPLES = {
    "dray alert add ntfys://ntfy.example.com/ops": "send all problems to ntfy",
    "dray alert add https://example.com/hook -p shop": "post those of shop as JSON",
    "dray alert add - --logs": "read the URL from standard input, and send log lines too",
    "dray alert ls": "show the targets, their failures and the silences",
    "dray alert test": "send a test message to every target",
    "dray alert rm slack": "stop sending to a target",
    "dray alert silence shop/web --for 2h": "send nothing about one service",
    "dray alert unsilence shop/web": "end that silence",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    adding = actions.add_parser("add", help="add a URL that is notified of problems")
    adding.add_argument(
        "url", metavar="URL", help="an Apprise URL, or a webhook's; - reads it from standard input"
    )
    adding.add_argument("--name", default="", help="the target's name (default: its kind)")
    adding.add_argument(
        "-p",
        "--project",
        dest="projects",
        action="append",
        default=[],
        metavar="PROJECT",
        help="only the problems of this project; repeatable (default: all problems)",
    )
    adding.add_argument(
        "--logs",
        action=argparse.BooleanOptionalAction,
        default=False,
        help="send log lines, and causes that may quote them (default: no)",
    )
    adding.add_argument(
        "--heartbeat", action="store_true", help="send no problems, but request it every minute"
    )
    adding.add_argument("--replace", action="store_true", help="replace the target of this name")
    add_format_flag(actions.add_parser("ls", help="list the targets and the silences"))
    testing = actions.add_parser("test", help="send a test message")
    testing.add_argument("names", nargs="*", metavar="NAME", help="the targets (default: all)")
    removing = actions.add_parser("rm", help="remove a target")
    removing.add_argument("name", metavar="NAME", help="the target")
    silencing = actions.add_parser("silence", help="keep problems out of alerts for a time")
    silencing.add_argument(
        "--for",
        dest="duration_s",
        type=parse_duration_s,
        default=3_600.0,
        metavar="DURATION",
        help="how long (default: 1h)",
    )
    for action in (silencing, actions.add_parser("unsilence", help="end a silence early")):
        scope = action.add_mutually_exclusive_group(required=True)
        scope.add_argument("scope", nargs="?", metavar="PROJECT[/SERVICE]", help="its problems")
        scope.add_argument("--node", default="", help="the problems of this node itself")
        scope.add_argument("--all", action="store_true", help="all problems")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action."""
    from dray.cli.views.problems import AlertTargetsView

    if args.action == "add":
        _add_target(args, context)
    elif args.action == "ls":
        reply = context.call(lambda client: client.list_alert_targets())
        context.print_result(AlertTargetsView(reply, context.unix_s()))
    elif args.action == "test":
        return _test_targets(args.names, context)
    elif args.action == "rm":
        context.call(lambda client: client.remove_alert_target(args.name))
        print(f"{args.name}: removed", file=context.out)
    else:
        _set_silence(args, context)
    return ExitCode.CONVERGED


def _add_target(args: argparse.Namespace, context: Context) -> None:
    from dray.views import AlertTarget

    if args.replace and not args.name:
        raise UsageError("--replace requires --name")
    try:
        url = (decode_text(sys.stdin.buffer.readline()) if args.url == "-" else args.url).strip()
    except NotUtf8 as error:
        raise UsageError(f"standard input: {error}") from None
    target = AlertTarget(
        args.name,
        projects=tuple(args.projects),
        is_heartbeat=args.heartbeat,
        includes_logs=args.logs,
        omits_logs=not args.logs,  # all that an earlier scheduler reads
    )
    added = context.call(
        lambda client: client.set_alert_target(url, target, replace=args.replace)
    ).target
    assert added is not None
    text = f"{added.name}: added ({added.service_name}); `dray alert test {added.name}` tries it"
    print(text, file=context.out)


def _test_targets(names: list[str], context: Context) -> ExitCode:
    """Try each target, also after one has failed."""
    if not names:
        names = [t.name for t in context.call(lambda c: c.list_alert_targets()).targets]
    if not names:
        raise NotFound("there are no alert targets", hint="add one with `dray alert add URL`")

    def test(name: str) -> bool:
        try:
            context.call(lambda client: client.test_alert_target(name))
        except DrayError as error:
            if error.code is not ErrorCode.FAILED_PRECONDITION:
                raise
            context.warn(error.message)
            return False
        print(f"{name}: accepted", file=context.out, flush=True)
        return True

    results = list(map(test, names))
    return ExitCode.CONVERGED if all(results) else ExitCode.REFUSED


def _set_silence(args: argparse.Namespace, context: Context) -> None:
    from dray.cli.views.problems import format_scope
    from dray.units import format_duration
    from dray.views import Silence

    project, _, service = (args.scope or "").partition("/")
    if not (project or args.node or args.all):  # an unset variable must not silence everything
        raise UsageError("the name of the project or node is empty")
    duration_s = args.duration_s if args.action == "silence" else 0.0
    context.call(
        lambda client: client.set_silence(
            duration_s, project=project, service=service, node=args.node
        )
    )
    state = f"silenced for {format_duration(duration_s)}" if duration_s else "no longer silenced"
    print(f"{format_scope(Silence(project, service, args.node))}: {state}", file=context.out)
