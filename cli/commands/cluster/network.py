"""Encrypt the traffic between nodes with WireGuard, and switch IPv6 on or off.

A change of the encryption is first tested between all nodes, and abandoned if the test fails.
Containers and their connections are not interrupted.
"""

from __future__ import annotations

import argparse
import contextlib
from typing import TYPE_CHECKING, Final

from dray.cli.base.arguments import add_actions, add_format_flag, add_timeout_flag
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode
from dray.errors import DeadlineExceeded, FailedPrecondition, Unavailable

if TYPE_CHECKING:
    from dray.client import Client
    from dray.model import NetworkEncryption


EXAMPLES = {
    "dray cluster network encrypt": "test WireGuard between all nodes, then switch to it",
    "dray cluster network encrypt --except-zone rack1": "encrypt, but not inside one zone",
    "dray cluster network encrypt --off": "send plain text again",
    "dray cluster network ipv6 on": "let published ports answer on IPv6 too",
    "dray cluster network rotate-key": "replace the keys of all nodes now",
    "dray cluster network status": "show whether traffic is encrypted",
}

POLL_INTERVAL_S: Final = 0.5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the actions and their arguments."""
    actions = add_actions(parser)
    add_format_flag(actions.add_parser("status", help="show whether traffic is encrypted"))
    encrypt = actions.add_parser("encrypt", help="switch encryption on or off")
    extent = encrypt.add_mutually_exclusive_group()
    extent.add_argument(
        "--off", action="store_true", help="send plain text, and let nodes join without encryption"
    )
    extent.add_argument(
        "--except-zone",
        action="append",
        default=[],
        metavar="ZONE",
        help="send plain text between the nodes of this zone; repeat the flag for more",
    )
    rotate = actions.add_parser("rotate-key", help="make all nodes replace their WireGuard keys")
    rotate.set_defaults(off=False, except_zone=[])
    ipv6 = actions.add_parser("ipv6", help="show whether IPv6 is on, or switch it")
    ipv6.add_argument(
        "state",
        nargs="?",
        choices=("on", "off"),
        help="on: published ports answer on IPv6, and networks with enable_ipv6 have it",
    )
    for action in (encrypt, rotate):
        action.add_argument(
            "--force",
            action="store_true",
            help="skip disconnected nodes, whose containers are cut off until they return",
        )
        add_timeout_flag(action, "how long to wait; the change then continues")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Run the chosen action, and print the state."""
    from dray.cli.views.encryption_and_nat import EncryptionView

    if args.action == "status":
        state = context.call(_fetch_state)
        context.print_result(EncryptionView(state, context.unix_s()))
    elif args.action == "ipv6":
        range6 = context.call(lambda client: _switch_ipv6(client, args.state))
        print(f"IPv6 is on; its range is {range6}" if range6 else "IPv6 is off", file=context.out)
    else:
        state = context.call(lambda client: _change(client, args, context))
        print(EncryptionView(state, context.unix_s()).describe_traffic(), file=context.out)
    return ExitCode.CONVERGED


async def _switch_ipv6(client: Client, state: str | None) -> str:
    """Switch IPv6 "on" or "off", or leave it; return the cluster's IPv6 range."""
    if state is None:
        cluster = (await client.get_cluster_info()).cluster
    else:
        cluster = (await client.update_cluster(ipv6=state == "on")).cluster
    assert cluster is not None, "every response names the cluster"
    return cluster.range6_cidr


async def _fetch_state(client: Client) -> NetworkEncryption:
    from dray.model import NetworkEncryption

    cluster = (await client.get_cluster_info()).cluster
    assert cluster is not None, "every response names the cluster"
    return cluster.encryption or NetworkEncryption()


async def _change(client: Client, args: argparse.Namespace, context: Context) -> NetworkEncryption:
    """Start a change and wait for its end.

    Raises:
        FailedPrecondition: It was abandoned.
        DeadlineExceeded: It is still in progress.
    """
    from dray.cli.views.encryption_and_nat import describe_progress
    from dray.clock import SystemClock
    from dray.model import EncryptionPhase
    from dray.utils.polling import poll

    shown = ""
    response = await client.set_network_encryption(
        encrypt=not args.off,
        rotate_key=args.action == "rotate-key",
        force=args.force,
        plain_zones=args.except_zone,
    )
    assert response.encryption is not None
    state = begun = response.encryption
    async for waited_s in poll(SystemClock(), POLL_INTERVAL_S, args.timeout):
        with contextlib.suppress(Unavailable, DeadlineExceeded):  # the next leader continues
            newer = await _fetch_state(client) if waited_s else begun
            state = newer if newer.step >= state.step else state
        if state.phase is EncryptionPhase.STABLE:
            break
        if (progress := describe_progress(state)) != shown:
            context.warn(shown := progress)
    else:
        raise DeadlineExceeded(
            "the change is still in progress",
            hint="`dray cluster network status` shows how far it is",
        )
    if state.key_number != begun.next_key_number:
        raise FailedPrecondition(
            state.failure or "another change has replaced this one",
            hint="traffic was not interrupted; fix the cause, and run the command again",
        )
    return state
