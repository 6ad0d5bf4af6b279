"""Defines and validates the flags of `dray init HOST` and `dray node add`."""

from __future__ import annotations

import argparse
import re

from dray.cli.base.arguments import parse_duration_s
from dray.cli.workflows.nodes.flags import add_host_flags, add_nat_flag
from dray.errors import UsageError


def add_ssh_flags(parser: argparse.ArgumentParser) -> None:
    """Add the flags that both commands have."""
    parser.add_argument(
        "--bundle",
        action="append",
        default=[],
        metavar="FILE|URL",
        help="the bundle to install over ssh, a file or URL#sha256=CHECKSUM; repeat for another "
        "architecture (default: a matching one in this directory or in dist/, else the "
        "cluster's, else dray makes one)",
    )
    firewall = parser.add_mutually_exclusive_group()
    firewall.add_argument(
        "-y", "--yes", action="store_true", help="open ports in ufw or firewalld without asking"
    )
    firewall.add_argument(
        "--no-firewall", action="store_true", help="do not change ufw or firewalld"
    )


def add_node_add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of `dray node add`."""
    parser.add_argument(
        "destinations",
        nargs="*",
        metavar="[USER@]HOST",
        help="where ssh logs in, as root or to sudo",
    )
    parser.add_argument(
        "--manager", action="store_true", help="also run a scheduler and etcd on the hosts"
    )
    add_nat_flag(parser)
    add_host_flags(parser)
    add_ssh_flags(parser)
    parser.add_argument(
        "--cloud-init",
        action="store_true",
        help="instead print user data, with which new hosts join by themselves",
    )
    parser.add_argument(
        "--bundle-url", metavar="URL", help="with --cloud-init: where they download the bundle"
    )
    parser.add_argument(
        "--ttl",
        type=parse_duration_s,
        metavar="DURATION",
        help="with --cloud-init: how long they can join, up to 30d (default: 1h)",
    )


def validate_node_add_arguments(args: argparse.Namespace) -> None:
    """Refuse flags that contradict each other.

    Raises:
        UsageError: They do.
    """
    if args.behind_nat and (args.manager or args.advertise):
        raise UsageError("only workers can be behind NAT, and they advertise no address")
    if (args.name or args.advertise) and len(args.destinations) != 1:
        raise UsageError("--name and --advertise are for one host at a time")
    if not args.cloud_init:
        if args.bundle_url or args.ttl is not None:
            raise UsageError("--bundle-url and --ttl: only with --cloud-init")
        if not args.destinations:
            raise UsageError("no host was given", hint="dray node add [USER@]HOST…")
    elif args.destinations:
        raise UsageError("--cloud-init prints user data for any host: name none")
    elif not re.fullmatch(r"https?://[!-~]{1,4000}", args.bundle_url or ""):
        raise UsageError(
            "--cloud-init needs the http or https URL of a bundle", hint="add --bundle-url URL"
        )
