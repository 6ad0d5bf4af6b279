"""Makes this machine the first of a cluster, or one more of it.

`Setup.init`, `join` and `secure` are `dray init`, `dray join` and `dray secure`. Nothing is changed
before `checks` has found everything there. After a failure the same command goes on where it ended:
each step finds what it has made before. Until all is done, a file says so.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from dray.access.authority import Authority, PublicKey, point_of, signer_id
from dray.access.identity import Identity, IdentityKind
from dray.access.lineage import Lineage
from dray.access.token import Token
from dray.addresses import HostPort
from dray.atomic_files import write_file
from dray.cli.access.joining import Admitted, enter
from dray.cli.daemons import load_part
from dray.cli.machine.former import Former, check_movable, former_scheduler
from dray.cli.machine.layout import Layout
from dray.cli.machine.member import member_of
from dray.cli.machine.steps import Place, Steps
from dray.cli.machine.store.certificate import issue_store_certificate, write_store_authority
from dray.cli.machine.store.members import (
    holds_data,
    is_member,
    join_store,
    promote_member,
    set_aside,
)
from dray.cli.machine.store.settings import known_as, store_settings
from dray.cli.machine.supervision.services import Services
from dray.client import Client
from dray.errors import DeadlineExceeded, FailedPrecondition, InvalidRequest, Unavailable
from dray.model import NodeCondition
from dray.ports import API_PORT
from dray.tls import Tls
from dray.views import ManagerKeys, TokenKind

__all__ = ["ADMIN", "Joined", "Made", "Place", "Setup"]

FOLLOWED_WITHIN_S: Final = 180.0
ADMIN: Final = "admin"  # the first user; `dray user` makes others


@dataclass(frozen=True, slots=True)
class Made:
    """A new cluster, or one that has certificates now.

    Attributes:
        cluster_id: Its id.
        address: Where this machine is reached.
        admin: What its first user shows.
        authority: Key of its authority.
    """

    cluster_id: str
    address: str
    admin: Tls
    authority: PublicKey


@dataclass(frozen=True, slots=True)
class Joined:
    """A machine that is in a cluster now.

    Attributes:
        name: Its name there.
        is_manager: It runs a scheduler and an etcd, too.
        is_renewed: It was in this cluster already, and has a new certificate.
    """

    name: str
    is_manager: bool = False
    is_renewed: bool = False


class Setup:
    """Sets one machine up."""

    def __init__(self, layout: Layout, services: Services, say: Callable[[str], None]) -> None:
        """Change nothing yet; `say` gets a line for each step, and warnings."""
        self._steps = Steps(layout, services, say)
        self._layout = layout

    async def init(self, place: Place, ranges: tuple[str | None, str | None, int | None]) -> Made:
        """Make a cluster whose first manager is this machine.

        Args:
            place: This machine.
            ranges: Of containers, of services, and the prefix length of a node's share; None: the
                default.

        Raises:
            FailedPrecondition: Something is missing here; the message says all of it.
            DrayError: A step failed; the command can be repeated.
        """
        init: Any = load_part("dray.scheduler.init", "scheduler")
        founding: Any = load_part("dray.scheduler.founding", "scheduler")
        steps = self._steps
        wanted = init.ranges_of(*ranges)
        address = await steps.address(place)
        own_ranges = (wanted.range_cidr, wanted.vip_range_cidr)
        await steps.check(place, address, is_manager=True, ranges=own_ranges)
        await steps.begin("init", place)
        store_authority = await asyncio.to_thread(steps.make_keys, address)
        store = await steps.start_first_store(place, address)
        founded = await founding.found(
            store,
            await asyncio.to_thread(self._layout.store_identity.read),
            secrets_key=await asyncio.to_thread(self._layout.secrets_key.read_bytes),
            store_authority=store_authority,
            admin=ADMIN,
            ranges=wanted,
            now_unix_s=steps.clock.unix_s(),
        )
        return await self._start("init", place, address, founded)

    async def secure(self, former: Former, place: Place) -> Made:
        """Give a cluster with an etcd of its own certificates, with this machine as first manager.

        Containers go on. The other machines join again.

        Args:
            former: This machine in that cluster.
            place: This machine.

        Raises:
            FailedPrecondition: Something is missing here, or a scheduler does not end.
            DrayError: A step failed. The cluster goes on as it was, or the command can be repeated.
        """
        moving: Any = load_part("dray.scheduler.moving", "scheduler")
        steps = self._steps
        steps.takes_over = True
        check_movable(former, self._layout)
        scheduler = await asyncio.to_thread(former_scheduler, self._layout)
        address = await steps.address(place)
        await steps.check(place, address, is_manager=True, ranges=())
        await steps.begin("secure", place)
        store_authority = await asyncio.to_thread(steps.make_keys, address)
        store = await steps.start_first_store(place, address)
        target = moving.Target(
            store,
            await asyncio.to_thread(self._layout.store_identity.read),
            HostPort(address, API_PORT),
            await asyncio.to_thread(self._layout.secrets_key.read_bytes),
            store_authority,
            ADMIN,
        )
        steps.say("schedulers stop for a moment; containers, restarts and DNS are not affected")
        founded = await moving.move(scheduler, target)
        return await self._start("secure", place, address, founded)

    async def wait_followed(self, made: Made) -> tuple[str, ...]:
        """Wait until the other machines are there; return the names of those that are not."""
        clock = self._steps.clock
        began_s, told = clock.monotonic_s(), 0
        async with Client([HostPort(made.address, API_PORT)], tls=made.admin) as client:
            while True:
                with contextlib.suppress(Unavailable, DeadlineExceeded):  # etcd gets another server
                    nodes = (await client.list_nodes()).nodes
                    away = [each for each in nodes if each.condition is not NodeCondition.READY]
                    if len(nodes) - len(away) != told:
                        told = len(nodes) - len(away)
                        self._steps.say(f"{told} of {len(nodes)} machines have certificates")
                    if not away or clock.monotonic_s() - began_s > FOLLOWED_WITHIN_S:
                        return tuple(sorted(each.record.name for each in away))
                await clock.sleep(1.0)

    async def _start(self, verb: str, place: Place, address: str, founded: Any) -> Made:
        """Start the scheduler and the node of a cluster's first manager."""
        authority: Authority = founded.authority
        admin = self._steps.issued(authority, Identity(IdentityKind.USER, ADMIN))
        await self._steps.start_scheduler(verb, address, admin)
        await self._steps.start_first_node(verb, place, address, authority, admin)
        await self._steps.end()
        return Made(founded.cluster.cluster_id, address, admin, authority.key.public_key())

    async def tokens(self, made: Made) -> tuple[str, str]:
        """Return a token for workers and one for managers, both good for a day."""
        host = HostPort(made.address, API_PORT)
        found = []
        async with Client([host], tls=made.admin) as client:
            for kind in (TokenKind.WORKER, TokenKind.MANAGER):
                token = Token.new(made.authority)
                own = token.own_authority(self._steps.clock.unix_s())
                await client.create_token(own.pem, kind)
                found.append(token.text)
        worker, manager = found
        return worker, manager

    async def join(
        self,
        host: HostPort,
        text: str,
        place: Place,
        *,
        is_manager: bool,
        former: Former | None = None,
    ) -> Joined:
        """Make this machine a part of a cluster, or a worker of it a manager.

        Args:
            host: Any scheduler of it.
            text: The token.
            place: This machine.
            is_manager: The person wants a manager.
            former: This machine in the same cluster, before that had certificates.

        Raises:
            FailedPrecondition: Something is missing here, or the token is refused.
            DrayError: A step failed; the command can be repeated.
        """
        steps = self._steps
        token = Token.parse(text)
        if former is not None:
            check_movable(former, self._layout, host)
        is_known = await asyncio.to_thread(self._is_member_of, token)
        own = ""
        if former is None and not is_known:  # authorities may have been replaced while it was off
            own = (await asyncio.to_thread(member_of, self._layout)).cluster_id
        is_here = is_known or bool(own)
        has_scheduler = await asyncio.to_thread(self._layout.scheduler_settings.exists)
        is_promoted = is_here and is_manager and not has_scheduler
        admitted, is_back = None, False
        if is_here and not is_promoted:
            admitted = await self._enter(host, text, place, own)
            is_back = is_manager and await self._is_forgotten(place, admitted)
            if not is_back:
                await asyncio.to_thread(steps.write_identity, admitted.tls)
                await steps.services.restart("node")
                return Joined(admitted.reply.name, is_renewed=True)
        steps.takes_over = former is not None or is_promoted or is_back
        address = await steps.address(place)
        await steps.check(place, address, is_manager=is_manager, ranges=())
        if admitted is None:  # a token may be good for one use
            admitted = await self._enter(host, text, place, own)
        keys = admitted.reply.manager_keys
        self._compare_token(has_keys=keys is not None, is_manager=is_manager)
        async with Client([host], tls=admitted.tls) as client:
            cluster = (await client.get_cluster_info()).cluster
        assert cluster is not None, "a cluster without a record"
        ranges = (cluster.range_cidr, cluster.vip_range_cidr)
        await steps.check(place, address, is_manager=is_manager, ranges=ranges, is_new=False)
        await steps.begin("join", place)
        schedulers = (*admitted.reply.schedulers, str(host))
        if is_manager and keys is not None:
            await self._become_manager(place, address, keys, admitted)
            schedulers = (str(HostPort(address, API_PORT)), *schedulers)
        elif former is not None:
            await steps.end_scheduler()
        await asyncio.to_thread(steps.write_identity, admitted.tls)
        await steps.start_node("join", place, address, tuple(dict.fromkeys(schedulers)))
        await steps.wait_joined()
        await steps.end()
        return Joined(admitted.reply.name, is_manager=is_manager)

    def _compare_token(self, *, has_keys: bool, is_manager: bool) -> None:
        """Refuse a token for workers if a manager is wanted; tell the opposite."""
        if is_manager and not has_keys:
            raise FailedPrecondition(
                "this token is for workers", hint="`dray token --manager` creates one for managers"
            )
        if has_keys and not is_manager:
            self._steps.say(
                "this machine becomes a worker, although the token is for managers: add "
                "--manager to make it one"
            )

    async def _enter(self, host: HostPort, text: str, place: Place, own: str) -> Admitted:
        """Show the token; `own` is the cluster to which the machine belongs, if any."""
        node_id = await asyncio.to_thread(self._steps.node_id)
        try:
            return await enter(host, text, node_id=node_id, node_name=place.name, cluster_id=own)
        except FailedPrecondition as error:
            if not own:
                raise
            raise FailedPrecondition(
                "this machine belongs to a cluster already, and this token is not for returning "
                f"to it: {error.message}",
                hint="to return, use a token of its own cluster (`dray token`); to join another "
                "cluster, run `dray leave` first",
            ) from error

    async def _is_forgotten(self, place: Place, admitted: Admitted) -> bool:
        """Return whether the etcd of this manager is none of the cluster's any more.

        So it is after another manager was restored from a backup, and with an authority that the
        others have forgotten. Its data are set aside: it gets those of the others.
        """
        keys = admitted.reply.manager_keys
        if keys is None:
            return False
        address = await self._steps.address(place)
        signer = await asyncio.to_thread(self._store_signer)
        tls = await asyncio.to_thread(self._take_keys, keys, address)
        urls = ",".join(keys.store_urls)
        name, _ = await asyncio.to_thread(known_as, self._layout)
        if await asyncio.to_thread(is_member, urls, tls, name or place.name):
            if signer not in ("", signer_id(tls.cert)):  # both still go by the old authority
                await self._steps.services.restart("etcd")
                await self._steps.services.restart("scheduler")
            return False
        self._steps.say(
            "etcd on this machine is no longer a member of the cluster, and joins as a new one"
        )
        await self._steps.services.stop("scheduler")
        await self._steps.services.stop("etcd")
        await asyncio.to_thread(set_aside, self._layout, "join")
        return True

    def _store_signer(self) -> str:
        """Return the id of the authority of what etcd here shows; empty: it shows nothing."""
        try:
            return signer_id(self._layout.store_identity.cert.read_bytes())
        except (OSError, InvalidRequest):
            return ""

    def _take_keys(self, keys: ManagerKeys, address: str) -> Tls:
        """Write a manager's keys, and return what it shows to etcd."""
        layout = self._layout
        layout.manager.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_file(layout.secrets_key, keys.secrets_key)
        lineage = Lineage.from_pem(keys.store_authority, keys.store_authority_key)
        write_store_authority(layout, lineage)
        now_unix_s = self._steps.clock.unix_s()
        issue_store_certificate(layout, lineage, address, now_unix_s, keys.store_endorsements)
        return layout.store_identity.read()

    async def _become_manager(
        self, place: Place, address: str, keys: ManagerKeys, admitted: Admitted
    ) -> None:
        """Bring this machine's etcd into the others', and start a scheduler."""

        def prepare() -> tuple[str, Tls]:
            tls = self._take_keys(keys, address)
            urls = ",".join(keys.store_urls)
            has_data = holds_data(self._layout)
            return join_store(urls, tls, place.name, address, has_data=has_data), tls

        members, tls = await asyncio.to_thread(prepare)
        await self._steps.start_store(store_settings(self._layout, place.name, address, members))
        urls = ",".join(keys.store_urls)
        await asyncio.to_thread(promote_member, urls, tls, address)
        await self._steps.start_scheduler("join", address, admitted.tls)

    def _is_member_of(self, token: Token) -> bool:
        """Return whether this machine belongs to the cluster of a token already."""
        from cryptography import x509

        files = self._layout.identity
        if self._steps.unfinished.exists() or not self._layout.node_settings.exists():
            return False
        try:
            known = x509.load_pem_x509_certificates(files.ca.read_bytes())
        except (OSError, ValueError):
            return False
        wanted = point_of(token.authority)
        return any(point_of(each.public_key()) == wanted for each in known)  # type: ignore[arg-type]
