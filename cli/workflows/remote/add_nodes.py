"""Implements `dray node add`: joins hosts to the cluster over ssh, or prints user data for them."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import shlex
import tempfile
import urllib.parse
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from dray.addresses import ADDRESSES_MAX, HostPort, is_loopback
from dray.cli.base.connection import open_client
from dray.cli.base.context import Context
from dray.cli.workflows.access.tokens import CreatedToken, create_token, read_ca_public_key
from dray.cli.workflows.remote.bundles import (
    SEARCHED_DIRECTORIES,
    Bundle,
    ClusterRelease,
    prepare_bundle,
    resolve_bundles,
)
from dray.cli.workflows.remote.core.bundle_url import parse_bundle_url
from dray.cli.workflows.remote.core.facts import find_conflicts, find_duplicates, parse_fact_lines
from dray.cli.workflows.remote.core.firewall import (
    NAT_RULES,
    NODE_PORTS,
    Rule,
    list_client_rules,
    list_peer_rules,
)
from dray.cli.workflows.remote.core.user_data import render_user_data
from dray.cli.workflows.remote.setup_steps import (
    Host,
    KnownNodes,
    RemoteSetup,
    open_remote_setup,
    raise_problems,
    run_on_each,
)
from dray.cli.workflows.remote.ssh import STEP_TIMEOUT_S, read_steps
from dray.client import Client
from dray.clock import SystemClock
from dray.cluster.fixed_phrases import NO_RESPONSE
from dray.cluster.mesh import PUBLIC_ADDRESS_LABEL, is_mesh_address
from dray.cluster.ports import API_PORT
from dray.errors import DrayError, FailedPrecondition, UsageError
from dray.utils.polling import poll
from dray.views import Node, TokenKind

USER_DATA_TTL_S: Final = 3600.0
_ROLE_POLL_INTERVAL_S: Final = 0.2
_ROLE_TIMEOUT_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class _Cluster:
    """What new nodes need to know about the cluster.

    Attributes:
        version: The leader's version.
        nodes: Its nodes by id.
        managers: The addresses to join at: the advertised ones first, then public ones.
    """

    cluster_id: str
    version: str
    nodes: dict[str, Node]
    managers: tuple[HostPort, ...]

    def list_join_arguments(self, args: argparse.Namespace) -> list[str]:
        """Return the arguments of `dray join` that are the same for all hosts."""
        return [
            ",".join(map(str, self.managers)),
            *(["--manager"] if args.manager else []),
            *(["--behind-nat"] if args.behind_nat else []),
            *([f"--docker-host={args.docker_host}"] if args.docker_host else []),
        ]


async def _fetch_cluster(client: Client, context: Context) -> _Cluster:
    record = (await client.get_cluster_info()).cluster
    assert record is not None, "every response names the cluster"
    schedulers = sorted((await client.get_status()).schedulers, key=lambda item: not item.is_leader)
    nodes = (await client.list_nodes()).nodes
    labels = (dict(node.record.labels).get(PUBLIC_ADDRESS_LABEL, "") for node in nodes)
    addresses = (
        *(scheduler.address for scheduler in schedulers if scheduler.address),
        *(host for host in context.settings.hosts if not is_loopback(host.host)),
        *(
            HostPort(text.strip(), API_PORT)
            for label in labels
            for text in label.split(",")
            if text
        ),
    )
    if not schedulers or not addresses:
        raise FailedPrecondition("no manager is running", hint="see `dray status`")
    return _Cluster(
        record.cluster_id,
        schedulers[0].version,
        {node.record.node_id: node for node in nodes},
        tuple(dict.fromkeys(addresses))[:ADDRESSES_MAX],
    )


async def _create_join_token(
    client: Client, args: argparse.Namespace, context: Context, ttl_s: float, uses_max: int | None
) -> CreatedToken:
    return await create_token(
        client,
        await asyncio.to_thread(read_ca_public_key, context),
        TokenKind.MANAGER if args.manager else TokenKind.WORKER,
        ttl_s=ttl_s,
        uses_max=uses_max,
        hosts=context.settings.hosts,
    )


async def add_nodes(args: argparse.Namespace, context: Context) -> None:
    """Set up the hosts of the command line; those that are nodes already are only checked.

    Raises:
        DrayError: A check or a step failed; the command can be retried.
    """
    async with open_client(context) as client, open_remote_setup(args, context) as setup:
        cluster = await _fetch_cluster(client, context)
        await _Addition(args, context, client, setup, cluster).run()


class _Addition:
    """One run of `dray node add`."""

    def __init__(
        self,
        args: argparse.Namespace,
        context: Context,
        client: Client,
        setup: RemoteSetup,
        cluster: _Cluster,
    ) -> None:
        self._args = args
        self._context = context
        self._client = client
        self._setup = setup
        self._cluster = cluster
        self._known = KnownNodes(dict(context.settings.environment), cluster.cluster_id)
        self._tokens: dict[str, CreatedToken] = {}  # unused ones, by destination
        self._addresses: dict[str, str] = {}  # of the named hosts, by destination
        self._missed: list[str] = []  # the nodes whose firewalls may not admit the hosts

    async def run(self) -> None:
        setup = self._setup
        hosts = await setup.inspect(list(dict.fromkeys(self._args.destinations)))
        self._check_ownership([host for host in hosts if host.known_facts is not None])
        await setup.check_installable(hosts, ClusterRelease(self._cluster.version, self._client))
        raise_problems(hosts, "nothing was changed")
        others, self._missed = await self._inspect_other_nodes(hosts)
        if self._missed:
            self._context.warn(f"warning: {self._describe_missed()}")
        self._confirm_firewalls(hosts, others)
        try:
            # First, so that a user who may not add nodes changes nothing.
            for host in filter(self._must_join, hosts):
                self._tokens[host.session.destination] = await _create_join_token(
                    self._client, self._args, self._context, 3 * STEP_TIMEOUT_S, 1
                )
            await run_on_each(hosts, self._install)
            await self._open_ports(hosts, others)
            await self._join_all(hosts)
        finally:
            with contextlib.suppress(DrayError):  # they expire
                for token in self._tokens.values():
                    await self._client.remove_token(token.token.token_id)
        await run_on_each(hosts, setup.run_doctor)
        for host in hosts:
            if not host.problems:
                role = "manager" if self._is_manager(host) else "worker"
                print(f"{self._get_name(host)} is a {role} of the cluster", file=self._context.out)
        raise_problems(hosts, "not all hosts are ready; fix this, and run the command again")

    # --- before anything is changed ---

    def _get_node(self, host: Host) -> Node | None:
        return self._cluster.nodes.get(host.facts.node_id)

    def _get_name(self, host: Host) -> str:
        node = self._get_node(host)
        return node.record.name if node else self._args.name or host.facts.name

    def _is_manager(self, host: Host) -> bool:
        return self._args.manager or host.facts.is_manager

    def _must_join(self, host: Host) -> bool:
        is_joined = host.facts.is_member and self._get_node(host) is not None
        return not is_joined or (self._args.manager and not host.facts.is_manager)

    def _check_ownership(self, hosts: Sequence[Host]) -> None:
        """Refuse the hosts of other clusters, clashing names, and flags that cannot take effect."""
        for host in hosts:
            facts = host.facts
            # A node is registered before its host is changed, and knows its cluster afterwards.
            is_own = self._get_node(host) or facts.cluster_id == self._cluster.cluster_id
            if facts.has_cluster_state and not is_own:
                host.problems.append(
                    "it belongs to another cluster: to move it, run `dray leave` there first"
                )
            elif facts.unfinished_command and facts.is_manager and not self._args.manager:
                host.problems.append("it has begun to join as a manager: add --manager")
            elif node := self._get_node(host):
                host.problems += find_conflicts(
                    node.record.name,
                    node.info.advertise_address if node.info and not self._must_join(host) else "",
                    name=self._args.name or "",
                    address=self._args.advertise or "",
                    is_behind_nat=self._args.behind_nat,
                )
        by_destination = {host.session.destination: host for host in hosts if not host.problems}
        for destination, problem in find_duplicates(
            {key: (host.facts, self._get_name(host)) for key, host in by_destination.items()},
            {node.record.name: node_id for node_id, node in self._cluster.nodes.items()},
        ):
            by_destination[destination].problems.append(problem)

    async def _inspect_other_nodes(self, hosts: Sequence[Host]) -> tuple[list[Host], list[str]]:
        """Connect to the nodes whose firewalls must admit the hosts.

        Returns:
            Those nodes, and the names of the nodes that may need rules but cannot be reached.
        """
        if self._args.no_firewall:
            return [], []
        named = {host.facts.node_id for host in hosts}
        ids_by_name = {
            node.record.name: node_id
            for node_id, node in self._cluster.nodes.items()
            if node_id not in named
            and not (node.info and is_mesh_address(node.info.advertise_address))
            and (node.record.is_manager or not self._args.behind_nat)
        }
        known = await asyncio.to_thread(self._known.read)
        names = [name for name in ids_by_name if known.get(name)]
        is_suspected = bool(names) or any(map(self._setup.has_firewall, hosts))
        missed = [name for name in ids_by_name if name not in known and is_suspected]
        others = []
        inspected = await self._setup.inspect([known[name] for name in names])
        for name, host in zip(names, inspected, strict=True):
            if not host.problems and host.facts.node_id == ids_by_name[name]:
                others.append(host)
            else:
                self._setup.report(host, next(iter(host.problems), f"it is no longer {name}"))
                missed.append(name)
        return others, missed

    def _describe_missed(self) -> str:
        return (
            f"a firewall on {', '.join(self._missed)} may block new nodes: name the ssh "
            "destination of each in this command too"
        )

    def _confirm_firewalls(self, hosts: Sequence[Host], others: Sequence[Host]) -> None:
        openings = [str(rule) + ", on the managers" for rule in NAT_RULES if self._has_nat()]
        if not self._args.behind_nat:
            between = " and ".join(f"{name.upper()} {ports}" for name, ports in NODE_PORTS.items())
            openings.append(f"{between} to the cluster's nodes")
        for host in filter(self._setup.has_firewall, hosts):
            rules = self._list_own_rules(host, others)
            openings += [f"{rule}, on the new nodes" for rule in rules]
        self._setup.confirm_firewalls((*hosts, *others), list(dict.fromkeys(openings)))

    def _list_own_rules(self, host: Host, others: Sequence[Host]) -> tuple[Rule, ...]:
        """Return a host's rules for users and ingress; all managers admit the same users."""
        is_manager = self._is_manager(host)
        clients = [source for other in others if is_manager for source in other.facts.api_clients]
        own = self._setup.list_own_rules(host, is_manager=is_manager)
        return tuple(dict.fromkeys((*own, *list_client_rules(clients))))

    def _has_nat(self) -> bool:
        return self._args.behind_nat or any(map(is_mesh_address, self._list_node_addresses()))

    def _list_node_addresses(self) -> list[str]:
        return [node.info.advertise_address for node in self._cluster.nodes.values() if node.info]

    # --- steps ---

    async def _install(self, host: Host) -> None:
        """Install dray, and find the address that the node will advertise."""
        await self._setup.install(host)
        node, address = self._get_node(host), self._args.advertise
        if host.facts.is_member and node and node.info:
            address = node.info.advertise_address
        elif not address and not self._args.behind_nat:
            command = shlex.join(("print_source_address", self._cluster.managers[0].host))
            address = parse_fact_lines(await host.session.run(command)).get("source", "")
        self._addresses[host.session.destination] = address

    async def _open_ports(self, hosts: Sequence[Host], others: Sequence[Host]) -> None:
        setup, new = self._setup, list(self._addresses.values())
        if not new:
            return
        entries = {self._get_name(host): setup.get_firewall_destination(host) for host in hosts}
        await asyncio.to_thread(self._known.add, entries)
        nat_rules = NAT_RULES if self._has_nat() else ()

        async def open_on_new(host: Host) -> None:
            own, is_manager = self._addresses[host.session.destination], self._is_manager(host)
            is_direct = own and not is_mesh_address(own)
            peers = [peer for peer in (*self._list_node_addresses(), *new) if peer != own]
            rules = (
                *list_peer_rules(peers if is_direct else ()),
                *(nat_rules if is_manager else ()),
                *self._list_own_rules(host, others),
            )
            await setup.open_ports(host, rules)

        async def open_on_other(host: Host) -> None:
            rules = (*list_peer_rules(new), *(nat_rules if host.facts.is_manager else ()))
            await setup.open_ports(host, rules)

        await asyncio.gather(run_on_each(hosts, open_on_new), run_on_each(others, open_on_other))
        for host in filter(lambda host: host.problems, others):
            setup.report(host, host.problems[0])
            self._missed.append(self._get_name(host))
        if self._missed:
            rules = list_peer_rules(new) or nat_rules
            self._context.warn(
                f"warning: no ports were opened on {', '.join(self._missed)}; if they have a "
                f"firewall, open {'; '.join(map(str, rules))}"
            )

    async def _join_all(self, hosts: Sequence[Host]) -> None:
        joining = [host for host in hosts if not host.problems and self._must_join(host)]
        if not self._args.manager:
            await run_on_each(joining, self._join)
            return
        # etcd adds one member at a time; after a failure, another one could cost its quorum.
        failed = ""
        for host in joining:
            if failed:
                host.problems.append(f"it has not joined yet, since {failed} failed")
            await run_on_each([host], self._join)
            failed = failed or (host.session.destination if host.problems else "")

    async def _join(self, host: Host) -> None:
        args, destination = self._args, host.session.destination
        arguments = [*self._cluster.list_join_arguments(args), f"--name={self._get_name(host)}"]
        if args.advertise:
            arguments.append(f"--advertise={args.advertise}")
        token = self._tokens[destination].secret_text
        try:
            await self._setup.run(host, "run_to_end", "join_cluster", token, *arguments)
        except FailedPrecondition as error:
            is_blocked = NO_RESPONSE in error.message
            if is_blocked and self._missed:
                error.hint = self._describe_missed()
            elif is_blocked and not (args.manager or args.behind_nat):
                error.hint = "for a host in another network, add --behind-nat"
            raise
        del self._tokens[destination]
        node = self._get_node(host)
        is_labelled = node is not None and PUBLIC_ADDRESS_LABEL in dict(node.record.labels)
        if args.manager and host.public_address and not is_labelled:
            labels = {PUBLIC_ADDRESS_LABEL: host.public_address}
            await self._client.update_node(self._get_name(host), labels=labels)
        if args.manager:  # responses tell the context its public address once it has its role
            async for _ in poll(SystemClock(), _ROLE_POLL_INTERVAL_S, _ROLE_TIMEOUT_S):
                node = (await self._client.get_node(self._get_name(host))).node
                if node is not None and node.record.is_manager:
                    break


async def print_user_data(args: argparse.Namespace, context: Context) -> None:
    """Print cloud-init user data with a new token.

    Raises:
        DrayError: The bundle's checksum is unknown, or the cluster refuses.
    """
    bundle = None
    if "#" in args.bundle_url and (pinned := parse_bundle_url(args.bundle_url)):
        url, sha256 = pinned.url, pinned.sha256
    else:
        files = await resolve_bundles(context, args.bundle)
        bundle = await asyncio.to_thread(_load_copy, args.bundle_url, files)
        url, sha256 = args.bundle_url, bundle.sha256
        context.warn(f"using the checksum of {bundle.archive}, for {bundle.manifest.architecture}")
    ttl_s = args.ttl or USER_DATA_TTL_S
    async with open_client(context) as client:
        cluster = await _fetch_cluster(client, context)
        token = await _create_join_token(client, args, context, ttl_s, None)
    if bundle and (version := bundle.manifest.version) != cluster.version:
        context.warn(
            f"warning: this bundle is dray {version}, and the cluster runs {cluster.version}"
        )
    context.warn(
        f"hosts can join for {ttl_s / 60:.0f} min; to end that earlier: "
        f"dray token rm {token.token.token_id}"
    )
    user_data = render_user_data(
        await asyncio.to_thread(read_steps),
        url=url,
        sha256=sha256,
        token=token.secret_text,
        join_arguments=cluster.list_join_arguments(args),
    )
    print(user_data, file=context.out)


def _load_copy(url: str, given: Sequence[Path]) -> Bundle:
    """Return the local copy of the bundle at a URL, whose checksum the hosts verify."""
    name = urllib.parse.unquote(url.partition("?")[0].rpartition("/")[2])
    files = given or [directory / name for directory in SEARCHED_DIRECTORIES]
    file = next((file for file in files if file.is_file()), None)
    if file is None or len(given) > 1:
        raise UsageError(
            f"dray needs the checksum of {url}",
            hint="append #sha256=CHECKSUM to it, or name a copy with --bundle FILE",
        )
    return prepare_bundle(file, Path(tempfile.gettempdir()))
