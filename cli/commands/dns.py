"""Show how a node resolves a name, and why each endpoint is included or left out."""

from __future__ import annotations

import argparse
import contextlib

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.targets import (
    NoProjectError,
    add_project_flags,
    project_from_flags,
    resolve_project,
)

EXAMPLES = {"dray dns db -p shop --service web": "resolve db as a container of web would"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument("name", help="an absolute name, or one as a container would use it")
    parser.add_argument("--type", default="A", help="A, AAAA, SRV, PTR … (default: A)")
    parser.add_argument("-n", "--node", default="", help="the node to ask (default: any)")
    add_project_flags(parser)
    parser.add_argument(
        "--project", dest="project_name", metavar="NAME", help="the same as --project-name"
    )
    parser.add_argument("--service", default="", help="ask as a container of this service")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the answer; exit with 1 unless it is NOERROR."""
    from dray.cli.views.status_and_explain import DnsView
    from dray.views import DnsQuery

    project, _, service = args.service.rpartition("/")
    project = project or project_from_flags(args, context)
    if not project and (args.service or "." not in args.name):  # a name relative to a project
        with contextlib.suppress(NoProjectError):  # the name is then resolved without a project
            project = resolve_project(args, context)
    query = DnsQuery(args.name, args.type.upper(), project, service)
    reply = context.call(lambda client: client.explain_dns(query, args.node))
    view = DnsView(reply)
    if context.is_table:
        context.out.writelines(f"{line}\n" for line in view.lines())
    context.print_result(view)
    answered = reply.answer is not None and reply.answer.code == "NOERROR"
    return ExitCode.CONVERGED if answered else ExitCode.REFUSED
