"""List and manage nodes, or run the node daemon on this host."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.cli.workflows.remote.flags import add_node_add_arguments, validate_node_add_arguments
from dray.errors import FailedPrecondition, UsageError

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import Availability
    from dray.views import UpdateNodeResponse


EXAMPLES = {
    "dray node ls": "list nodes with their conditions and faults",
    "dray node add --manager root@192.0.2.2 root@192.0.2.3": "add two managers over ssh",
    "dray node add --behind-nat ann@nas": "add a worker at home, with sudo",
    "dray node add --cloud-init --bundle-url URL": "print user data for new workers",
    "dray node members n1": "show the cluster as n1 sees it through gossip",
    "dray node drain n2": "move the tasks off n2 before maintenance",
    "dray node drain --wait n2": "also wait until n2 can reboot without an outage",
    "dray node pause n2": "keep new tasks off n2",
    "dray node activate n2": "return n2 to service",
    "dray node label n1 disk=ssd zone-": "set the label disk, and remove zone",
    "dray node protect-label db 'pci.*'": "let only users set these labels",
    "dray node taint n1 gpu=a100:NoSchedule": "keep new tasks without a toleration off n1",
    "dray node taint n1 gpu:NoExecute --dry-run": "see which running tasks this would evict",
    "dray node taint n1 gpu-": "remove the taints with the key gpu",
    "dray node rm root@192.0.2.3": "drain and remove a node, and uninstall dray over ssh",
    "dray node rm n3": "remove a node that will not come back",
    "dray node orphans": "list containers that the cluster does not know",
    "dray node rotate-key": "rotate the gossip key",
    "dray node run": "run the node daemon in the foreground",
    "dray node config": "show each setting and its source",
    "dray node doctor": "find firewall rules that block containers on this node",
}

_EFFECT_BY_AVAILABILITY: Final = {
    "DRAIN": "its containers move away; `dray node activate` ends this",
    "PAUSE": "its containers stay, and it gets no new ones",
    "ACTIVE": "it gets containers again",
}
_DAEMON_ACTION_HELP: Final = {
    "run": "run the node daemon; see `dray node run --help`",
    "config": "print the daemon's effective settings",
    "doctor": "check this node's network and access, and suggest fixes",
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    listing = actions.add_parser("ls", help="list nodes")
    add_format_flag(listing)
    add_node_add_arguments(actions.add_parser("add", help="set up hosts over ssh, and join them"))
    members = actions.add_parser("members", help="show one node's gossip view of the others")
    members.add_argument("node", metavar="NODE")
    add_format_flag(members)
    for name, text in (
        ("drain", "move all tasks away, and accept no new ones"),
        ("pause", "accept no new tasks; those that run stay"),
        ("activate", "accept tasks again"),
    ):
        action = actions.add_parser(name, help=text)
        action.add_argument("nodes", nargs="+", metavar="NODE")
        if name == "drain":
            _add_drain_flags(action)
    label = actions.add_parser("label", help="set and remove labels")
    label.add_argument("node", metavar="NODE")
    label.add_argument(
        "labels",
        nargs="+",
        metavar="KEY=VALUE | KEY-",
        help="KEY=VALUE sets a label, KEY- removes it",
    )
    protect = actions.add_parser(
        "protect-label",
        help="list, add and remove the label keys that nodes cannot give themselves",
        description="Nodes cannot add a protected label through their own settings. `dray node "
        "label` protects the keys that it changes. Labels that nodes already have stay.",
    )
    protect.add_argument(
        "keys",
        nargs="*",
        metavar="KEY | KEY-",
        help="KEY protects a key, with * for any text; KEY- removes that entry",
    )
    _add_taint_arguments(
        actions.add_parser(
            "taint",
            help="list, set and remove taints, which keep services off a node",
            description="A taint keeps services without a matching x-dray.tolerations entry off "
            "a node. With NoSchedule, running tasks stay. With NoExecute they are evicted: the "
            "command lists them and asks first.",
        )
    )
    _add_remove_arguments(actions.add_parser("rm", help="remove a node permanently"))
    orphans = actions.add_parser(
        "orphans",
        help=(
            "list containers that no longer belong to the cluster, for example after "
            "restoring a backup"
        ),
    )
    orphans.add_argument("nodes", nargs="*", metavar="NODE", help="default: all nodes")
    orphans.add_argument("--remove", action="store_true", help="stop and remove them")
    add_format_flag(orphans)
    actions.add_parser(
        "rotate-key", help="rotate the gossip key without interruption; see `members`"
    )
    for name, text in _DAEMON_ACTION_HELP.items():
        # Everything after these words is the daemon's own to read.
        actions.add_parser(name, help=text, add_help=False).passes_arguments_through = True


def _add_remove_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "nodes",
        nargs="+",
        metavar="NODE",
        help="the name of a node that is down; or, to also drain it and uninstall dray over ssh, "
        "USER@HOST, an address, a domain name or ssh://ALIAS",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="remove it even if it is ready or runs tasks; its data is lost",
    )
    parser.add_argument(
        "-y", "--yes", action="store_true", help="accepted for scripts; the command never asks"
    )
    add_timeout_flag(parser, "over ssh: how long to wait for tasks to move to other nodes")
    parser.set_defaults(docker_host=None)  # `RemoteSetup` reads it


def _add_drain_flags(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--wait",
        action="store_true",
        help="wait until the nodes can be switched off; exit with 1 if that would cause an outage",
    )
    parser.add_argument(
        "--force",
        action="store_true",
        help="also if a global service then loses the database in its container",
    )
    add_timeout_flag(parser, "how long --wait waits before it exits with 4")


def _add_taint_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("node", metavar="NODE")
    parser.add_argument(
        "taints",
        nargs="*",
        metavar="TAINT",
        help="KEY[=VALUE]:NoSchedule or KEY[=VALUE]:NoExecute sets a taint; KEY- or KEY:EFFECT- "
        "removes it; without any, list the node's taints",
    )
    parser.add_argument(
        "--dry-run", action="store_true", help="only show what would happen to running tasks"
    )
    parser.add_argument("-y", "--yes", action="store_true", help="evict tasks without asking")
    add_format_flag(parser)


def run(args: argparse.Namespace, context: Context) -> int:
    """Run the chosen action."""
    if args.action == "doctor" and sys.platform != "linux":
        raise FailedPrecondition("this computer is not a node", hint="use `dray doctor`")
    if args.action in _DAEMON_ACTION_HELP:
        from dray.cli.base.daemon_launcher import run_daemon

        return run_daemon("node", args.action, args.settings)
    return _HANDLERS_BY_ACTION[args.action](args, context)


def _list_nodes(_args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.lists import NodesView
    from dray.cli.views.text import format_fault, list_faults

    reply = context.call(lambda client: client.list_nodes())
    if reply.header.is_observed is False:
        context.warn("there is no leader, so the state of nodes is unknown")
    context.print_result(NodesView(reply.nodes))
    for node in reply.nodes:
        for name, message in list_faults(node).items():
            context.warn(f"{node.record.name}: {format_fault(name)}: {message}")
    return ExitCode.CONVERGED


def _add_nodes(args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    validate_node_add_arguments(args)
    from dray.cli.workflows.remote.add_nodes import add_nodes, print_user_data

    asyncio.run((print_user_data if args.cloud_init else add_nodes)(args, context))
    return ExitCode.CONVERGED


def _list_gossip_members(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.lists import MembersView

    reply = context.call(lambda client: client.list_members(args.node))
    context.print_result(MembersView(reply.members))
    return ExitCode.CONVERGED


def _make_availability_handler(name: str) -> Callable[[argparse.Namespace, Context], ExitCode]:
    """Return the action that sets the availability of nodes."""

    def act(args: argparse.Namespace, context: Context) -> ExitCode:

        from dray.cli.workflows.diagnostics.changed_files import list_drain_warnings
        from dray.cli.workflows.wait.drained import describe_staying_tasks
        from dray.model import Availability

        wanted: Availability = Availability[name]
        for node in args.nodes:
            is_drained = wanted is Availability.DRAIN
            staying = ""
            if is_drained:
                staying = context.call(partial(describe_staying_tasks, node=node))
                for warning in context.call(partial(list_drain_warnings, node=node)):
                    context.warn(f"warning: {warning}")
            _update_node(context, node, availability=wanted, force=is_drained and args.force)
            effect = f" ({_EFFECT_BY_AVAILABILITY[name]})" if context.out.isatty() else ""
            print(f"node {node}: {wanted.name.lower()}{effect}", file=context.out)
            if staying:
                context.warn(f"node {node}: {staying}")
        return ExitCode.CONVERGED

    return act


def _drain_nodes(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.wait.drained import list_shutdown_warnings, wait_until_safe

    _make_availability_handler("DRAIN")(args, context)
    if args.wait:
        context.out.flush()
        return context.call(lambda api: wait_until_safe(api, context, args.nodes, args.timeout))
    for warning in context.call(partial(list_shutdown_warnings, nodes=args.nodes)):
        context.warn(warning)
    return ExitCode.CONVERGED


def _edit_labels(args: argparse.Namespace, context: Context) -> ExitCode:

    labels: dict[str, str] = {}
    removed: list[str] = []
    for text in args.labels:
        key, equals, value = text.partition("=")
        if equals and key:
            labels[key] = value
        elif not equals and key.endswith("-") and len(key) > 1:
            removed.append(key[:-1])
        else:
            hint = "write KEY=VALUE, or KEY- to remove it"
            raise UsageError(f"{text!r} is not a label", hint=hint)
    _update_node(context, args.node, labels=labels, labels_removed=removed)
    print(f"node {args.node}: {len(labels)} set, {len(removed)} removed", file=context.out)
    return ExitCode.CONVERGED


def _edit_protected_labels(args: argparse.Namespace, context: Context) -> ExitCode:

    added = [key for key in args.keys if not key.endswith("-")]
    removed = [key[:-1] for key in args.keys if key.endswith("-")]
    if args.keys:
        cluster = context.call(
            lambda api: api.update_cluster(protect_labels=added, unprotect_labels=removed)
        ).cluster
    else:
        cluster = context.call(lambda client: client.get_cluster_info()).cluster
    assert cluster is not None, "every response names the cluster"
    print(f"protected labels: {', '.join(cluster.protected_labels) or 'none'}", file=context.out)
    return ExitCode.CONVERGED


def _edit_taints(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.workflows.nodes.taints import run_taint_command

    return run_taint_command(args, context)


def _update_node(context: Context, node: str, **changes: Any) -> UpdateNodeResponse:
    """Change a node, and print the response's warnings."""
    return context.call(lambda client: client.update_node(node, **changes))


def _remove_nodes(args: argparse.Namespace, context: Context) -> ExitCode:
    import asyncio

    from dray.client import Client

    for node in args.nodes:
        # No node's name has these, so a mistyped name never reaches a host.
        if any(character in node for character in "@.:"):
            from dray.cli.workflows.remote.remove_nodes import remove_host

            asyncio.run(remove_host(args, context, node))
            continue
        reply = context.call(partial(Client.remove_node, node=node, force=args.force))
        moved = f"; {len(reply.moved)} tasks start elsewhere" if reply.moved else ""
        print(f"node {node}: removed{moved}", file=context.out)
        _warn_of_firewall_rules(context, reply.header.cluster_id or "", node)
    return ExitCode.CONVERGED


def _warn_of_firewall_rules(context: Context, cluster_id: str, node: str) -> None:
    """Say that rules for a node that was added over ssh stay; a cloud reuses its address."""
    from dray.cli.workflows.remote.setup_steps import KnownNodes

    if destination := KnownNodes(dict(context.settings.environment), cluster_id).read().get(node):
        context.warn(
            f"the other nodes' firewalls still admit {node}: `dray node rm {destination}` removes "
            "those rules if its host responds; otherwise remove them yourself"
        )


def _list_or_remove_orphans(args: argparse.Namespace, context: Context) -> ExitCode:
    from dray.cli.views.lists import OrphansView
    from dray.cli.views.text import is_connected
    from dray.cli.workflows.storage.inventory import report_skipped_nodes

    skipped: list[str] = []

    async def find(client: Client) -> Any:
        nodes = (await client.list_nodes()).nodes
        names = args.nodes or [node.record.name for node in nodes]
        skipped[:] = (
            f"{node.record.name} does not respond, so its containers are unknown"
            for node in nodes
            if node.record.name in names and not is_connected(node)
        )
        if args.remove:
            return [(name, (await client.remove_orphans(name)).orphans) for name in names]
        return [(name, (await client.get_node(name)).orphans) for name in names]

    orphans_by_node = context.call(find)
    context.print_result(OrphansView(orphans_by_node))
    count = sum(len(orphans) for _, orphans in orphans_by_node)
    if args.remove:
        context.warn(f"{count} containers are being removed")
    elif count:
        context.warn("they keep running until `dray node orphans --remove`")
    return report_skipped_nodes(context, skipped, are_named=bool(args.nodes), has_results=count > 0)


def _rotate_gossip_key(_args: argparse.Namespace, context: Context) -> ExitCode:

    reply = context.call(lambda client: client.rotate_gossip_key())
    older = [str(key_id) for key_id in reply.key_ids if key_id != reply.key_id]
    also = f"; nodes still accept {', '.join(older)}" if older else ""
    print(f"gossip now encrypts with key {reply.key_id}{also}", file=context.out)
    return ExitCode.CONVERGED


_HANDLERS_BY_ACTION: Final[Mapping[str, Callable[[argparse.Namespace, Context], ExitCode]]] = {
    "ls": _list_nodes,
    "add": _add_nodes,
    "members": _list_gossip_members,
    "drain": _drain_nodes,
    "pause": _make_availability_handler("PAUSE"),
    "activate": _make_availability_handler("ACTIVE"),
    "label": _edit_labels,
    "protect-label": _edit_protected_labels,
    "taint": _edit_taints,
    "rm": _remove_nodes,
    "orphans": _list_or_remove_orphans,
    "rotate-key": _rotate_gossip_key,
}
