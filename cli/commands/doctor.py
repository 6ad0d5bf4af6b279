"""Test the nodes' ingress ports from this computer, and list the features that nodes cannot serve.

It exits with 1 if a node is not ready, a port of a running proxy is closed, or `dray status` lists
a problem. To check the network between containers, run `dray node doctor` on a node.
"""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING, Final

from dray.cli.base.context import Context, print_wrapped
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.diagnostics.problems import UNKNOWN_PROBLEMS, fetch_problems

if TYPE_CHECKING:
    from dray.client import Client

EXAMPLES = {"dray doctor": "find closed ports, and missing programs and kernel features"}
_NAMES_SHOWN_MAX: Final = 5
_LABEL_WIDTH: Final = 9


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add nothing: the command has only the shared flags."""


def run(_args: argparse.Namespace, context: Context) -> ExitCode:
    """Print notes and problems."""
    from dray.views.text import pluralize

    notes, problems = context.call(lambda client: _examine(client, context))
    for label, texts in (("note", notes), ("problem", problems)):
        for text in texts:
            print_wrapped(f"{label:<{_LABEL_WIDTH}}{text}", context.out, indent=_LABEL_WIDTH)
    print(
        pluralize(len(problems), "problem") if problems else "no problems found", file=context.out
    )
    return ExitCode.REFUSED if problems else ExitCode.CONVERGED


async def _examine(client: Client, context: Context) -> tuple[list[str], list[str]]:
    """Return the notes and the problems."""
    from dray.cli.views.problems import describe_problem
    from dray.cli.workflows.ingress import port_probes
    from dray.deploy.node_gaps import describe_node_gaps
    from dray.machine.core.capabilities import REPORTED_USES
    from dray.model import NodeCondition
    from dray.views.text import join_truncated

    nodes = (await client.list_nodes()).nodes
    ready = {node.record.name for node in nodes if node.condition is NodeCondition.READY}
    addresses = await port_probes.find_addresses(context, nodes)
    proxies = await port_probes.list_proxy_nodes(client, nodes)
    wanted = sorted(proxies or ready)
    closed = await port_probes.probe_nodes(
        {name: addresses[name] for name in wanted if name in addresses},
        port_probes.INGRESS_PORTS,
        is_listening=bool(proxies),
    )
    names_by_note = {
        "ports cannot be tested from this computer": [
            *(name for name in wanted if name not in addresses),
            *(name for name, ports in closed.items() if ports is None),
        ],
        "ports 80 and 443 are open": [
            name for name, ports in closed.items() if proxies and ports == ()
        ],
    }
    notes = describe_node_gaps(nodes, REPORTED_USES) + [
        f"{note}: {join_truncated(names, _NAMES_SHOWN_MAX)}"
        for note, names in names_by_note.items()
        if names
    ]
    findings = port_probes.describe_closed_ports(closed)
    absent = [node.record.name for node in nodes if node.record.name not in ready]
    problems = (
        [f"not ready (see `dray status`): {join_truncated(absent, _NAMES_SHOWN_MAX)}"]
        if absent
        else []
    )
    lasting = await fetch_problems(client)
    problems += [describe_problem(problem, context.unix_s()) for problem in lasting or ()]
    if lasting is None:
        problems.append(UNKNOWN_PROBLEMS)
    return (notes, problems + findings) if proxies else (notes + findings, problems)
