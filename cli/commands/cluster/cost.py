"""Show what projects cost, which nodes are not needed, and what removing them would save."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from dray.cli.base.arguments import add_format_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import FailedPrecondition

if TYPE_CHECKING:
    from dray.cli.views.cost import CostView
    from dray.client import Client


EXAMPLES = {"dray cluster cost": "show costs, from the nodes' `price` labels"}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    add_format_flag(parser)


def run(_args: argparse.Namespace, context: Context) -> ExitCode:
    """Show the costs, from the nodes' `price` labels."""
    view = context.call(_fetch_costs)
    context.print_result(view)
    if view.price_by_removable_node and context.is_table:
        names, saves = (
            ", ".join(sorted(view.price_by_removable_node)),
            sum(view.price_by_removable_node.values()),
        )
        print(
            f"{names} are not needed, which would save {saves:.4f} per hour: "
            "`dray cluster rebalance "
            "--compact --apply`"
        )
        print("data that stopped services have left there would be lost: see `dray volume ls`")
    return ExitCode.CONVERGED


async def _fetch_costs(client: Client) -> CostView:
    from dray.cli.views.cost import compute_costs, hourly_price
    from dray.model import GLOBAL_KINDS, ServiceKey
    from dray.views import RebalanceGoal

    nodes = (await client.list_nodes()).nodes
    if all(hourly_price(node) is None for node in nodes):
        raise FailedPrecondition(
            "no node has a price",
            hint="set an hourly price: `dray node label n1 price=0.12`",
        )
    services = {
        ServiceKey(service.record.project, service.record.spec.name): service
        for service in (await client.list_services()).services
    }
    specs = {key: service.record.spec for key, service in services.items()}
    tasks = (await client.list_tasks()).tasks
    busy = {
        task.node_name
        for task in tasks
        if (spec := specs.get(task.slot.service_key)) is None or spec.mode.kind not in GLOBAL_KINDS
    }
    freed = (await client.plan_rebalance(RebalanceGoal.COMPACT, 10_000)).freed_nodes
    empty = [node.record.name for node in nodes if node.record.name not in busy]
    reservations = {key: spec.task.reservations for key, spec in specs.items()}
    estimates = {key: service.estimate for key, service in services.items()}
    return compute_costs(nodes, tasks, reservations, {*freed, *empty}, estimates)
