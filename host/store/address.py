"""Moves the local etcd member to a new address, as a single-member cluster if quorum is lost.

Each call decides what to do from the members' current state, so it can be retried after any
failure.
"""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from dray.addresses import HostPort, parse_service_url
from dray.cluster.ports import PEER_PORT, STORE_PORT
from dray.errors import DeadlineExceeded, DrayError, FailedPrecondition, NotFound, Unavailable
from dray.host.layout import HostLayout
from dray.host.steps import SetupSteps
from dray.host.store.certificate import issue_etcd_certificate, read_etcd_ca
from dray.host.store.generation import rebuild_as_single_member
from dray.host.store.joining import check_etcd_version, join_etcd
from dray.host.store.members import (
    move_etcd_data_aside,
    restore_set_aside_data,
    update_member_peer_url,
)
from dray.host.store.settings import (
    LOOPBACK,
    client_url,
    read_member_name_and_address,
    render_etcd_settings,
)
from dray.machine.superseded import read_stale_etcd_marker
from dray.utils.http_client import HttpError, connect, send_request
from dray.utils.polling import poll

QUORUM_TIMEOUT_S: Final = 10.0  # an election takes 1 to 2 s
POLL_INTERVAL_S: Final = 0.2
CONNECT_TIMEOUT_S: Final = 2.0
MEMBERS_TIMEOUT_S: Final = 6.0
MEMBERS_BYTES_MAX: Final = 1024**2


async def readdress_etcd(
    steps: SetupSteps,
    address: str,
    managers: Sequence[str],
    *,
    is_alone: bool,
    confirm: Callable[[str], bool],
) -> None:
    """Change the local etcd member's address; it catches up from the other members.

    Args:
        address: Its new IP address.
        managers: The IP addresses of other managers whose scheduler responds.
        is_alone: Continue without the others if none of them runs.
        confirm: Asks the user whether to continue without the named members.

    Raises:
        FailedPrecondition: It may not continue alone, or the others still run.
        DrayError: etcd failed.
    """
    await _AddressChange(steps, address).run(managers, is_alone=is_alone, confirm=confirm)


class _AddressChange:
    """One address change of the local etcd member."""

    def __init__(self, steps: SetupSteps, address: str) -> None:
        self._steps = steps
        self._layout = steps.layout
        self._new_address = address
        self._member_name, _ = read_member_name_and_address(steps.layout)

    async def run(
        self, managers: Sequence[str], *, is_alone: bool, confirm: Callable[[str], bool]
    ) -> None:
        """Rejoin the other managers if they have quorum; otherwise restart locally or alone."""
        if managers and await self._has_quorum(managers):
            if is_alone:
                raise FailedPrecondition(
                    f"the cluster already runs at {', '.join(managers)}, so this node must not "
                    "continue alone",
                    hint="to follow it: `dray readdress`, without --alone",
                )
            await asyncio.to_thread(self._reissue_certificate)
            await self._rejoin_cluster(managers)
            return
        await asyncio.to_thread(restore_set_aside_data, self._layout, "readdress")
        if marker := await asyncio.to_thread(
            read_stale_etcd_marker, self._layout.etcd_data_directory
        ):
            raise FailedPrecondition(marker.error_message, hint=marker.hint)
        await asyncio.to_thread(self._reissue_certificate)
        await self._steps.start_etcd(
            render_etcd_settings(self._layout, self._member_name, self._new_address)
        )
        if not await self._wait_for_quorum() and (others := await self._list_other_members()):
            running = await _list_running_members(others)
            _check_can_continue_alone(others, running, managers, is_alone=is_alone)
            if not await asyncio.to_thread(confirm, ", ".join(others)):
                raise FailedPrecondition(
                    "this node is waiting for another manager",
                    hint=(
                        "give the current address of the manager that continued alone: dray "
                        "readdress ADDRESS"
                    ),
                )
            await self._restart_as_single_member()
        await self._steps.wait_for_daemon("etcd", lambda: self._has_quorum([LOOPBACK]))
        local_url, tls = (
            client_url(LOOPBACK),
            await asyncio.to_thread(self._layout.etcd_tls_files.read),
        )
        await asyncio.to_thread(
            update_member_peer_url, local_url, tls, self._member_name, self._new_address
        )

    async def _restart_as_single_member(self) -> None:
        """Restart etcd with its data as a single-member cluster."""
        services = self._steps.service_manager
        self._steps.report_progress("etcd continues without the other managers")
        await services.stop("scheduler")  # it may have seen writes that this member lacks
        await services.stop("etcd")
        await asyncio.to_thread(
            rebuild_as_single_member, self._layout, self._member_name, self._new_address
        )
        await services.start("etcd")

    def _reissue_certificate(self) -> None:
        ca_bundle = read_etcd_ca(self._layout)
        now_unix_s = self._steps.clock.unix_s()
        issue_etcd_certificate(self._layout, ca_bundle, self._new_address, now_unix_s)

    async def _rejoin_cluster(self, managers: Sequence[str]) -> None:
        """Update this member's address, or join as a new member if the others do not know it."""
        urls = ",".join(map(client_url, managers))
        layout, name, address = self._layout, self._member_name, self._new_address
        tls = await asyncio.to_thread(layout.etcd_tls_files.read)
        try:
            await asyncio.to_thread(update_member_peer_url, urls, tls, name, address)
        except NotFound:
            await check_etcd_version(urls, tls)
            await self._steps.service_manager.stop("scheduler")  # it knows an earlier generation
            await self._steps.service_manager.stop("etcd")
            await asyncio.to_thread(move_etcd_data_aside, layout, "readdress")
        await join_etcd(self._steps, urls, tls, name, address)

    async def _list_other_members(self) -> Mapping[str, Sequence[str]]:
        """Return the other members' peer URLs by name; empty if this is the only member.

        etcd responds before it has replayed its log, and then knows few members or none.
        """
        peer_urls_by_name: dict[str, Sequence[str]] = {}

        async def is_responding() -> bool:
            peer_urls_by_name.update(
                await _fetch_peer_urls_by_member(self._layout, self._new_address)
            )
            return len(peer_urls_by_name) > 1 or await self._has_quorum([LOOPBACK])

        await self._steps.wait_for_daemon("etcd", is_responding, report_ready=False)
        return {name: urls for name, urls in peer_urls_by_name.items() if name != self._member_name}

    async def _wait_for_quorum(self) -> bool:
        """Wait until the local etcd has quorum; return False on timeout."""

        async def is_responding() -> bool:
            await _fetch_peer_urls_by_member(self._layout, self._new_address)
            return True

        await self._steps.wait_for_daemon("etcd", is_responding, report_ready=False)
        async for _ in poll(self._steps.clock, POLL_INTERVAL_S, QUORUM_TIMEOUT_S):
            if await self._has_quorum([LOOPBACK]):
                return True
        return False

    async def _has_quorum(self, addresses: Sequence[str]) -> bool:
        from dray.scheduler.store.etcd.calls import EtcdTimeouts
        from dray.scheduler.store.etcd.members import EtcdMembershipClient

        tls = await asyncio.to_thread(self._layout.etcd_tls_files.read)
        limits = EtcdTimeouts(call_s=3.0, attempt_s=3.0, write_s=3.0)
        hosts = [HostPort(address, STORE_PORT) for address in addresses]
        members = EtcdMembershipClient(hosts, tls, limits=limits)
        try:
            await members.list()
        except Unavailable, DeadlineExceeded:  # that is how a lack of quorum shows
            return False
        finally:
            await members.close()
        return True


async def _fetch_peer_urls_by_member(layout: HostLayout, address: str) -> dict[str, Sequence[str]]:
    """Return all members' peer URLs by name, as the local etcd has stored them.

    Without quorum etcd serves no clients, but it still responds on its peer port.

    Raises:
        Unavailable: It does not respond yet.
    """
    files = layout.etcd_tls_files
    create_context = ssl.create_default_context  # noqa: TID251 - the cluster's own CA is strict
    context = await asyncio.to_thread(create_context, cafile=str(files.ca))
    await asyncio.to_thread(context.load_cert_chain, files.cert, files.key)
    headers = [("Host", str(HostPort(address, PEER_PORT)))]
    try:
        async with (
            asyncio.timeout(MEMBERS_TIMEOUT_S),
            connect((address, PEER_PORT), context) as peer,
        ):
            response = await send_request(peer, "GET", "/members", headers)
            members = json.loads(await response.read(MEMBERS_BYTES_MAX))
        return {
            str(member["name"]): tuple(member["peerURLs"]) for member in members if "name" in member
        }
    except (OSError, HttpError, ValueError, KeyError, TypeError) as error:
        raise Unavailable(f"etcd is not responding: {str(error) or 'timed out'}") from error


def _check_can_continue_alone(
    others: Iterable[str], running: Sequence[str], managers: Sequence[str], *, is_alone: bool
) -> None:
    """Refuse to continue without the others, unless `--alone` is given and none of them runs."""
    if running:
        raise FailedPrecondition(
            f"too few managers respond, but etcd still runs on {', '.join(running)}",
            hint="if the cluster runs there, follow it: `dray readdress ADDRESS`. Otherwise stop "
            "etcd there first: only one manager may continue alone",
        )
    if managers and not is_alone:
        raise FailedPrecondition(
            f"etcd does not accept changes yet at {', '.join(managers)}",
            hint="run it again once `dray readdress` has finished there",
        )
    if not is_alone:
        raise FailedPrecondition(
            f"no other manager responds at its old address: {', '.join(others)}",
            hint="give the current address of one: `dray readdress ADDRESS`. If all managers "
            "have new addresses, first run `dray readdress --alone` on one of them, and "
            "only one",
        )


async def _list_running_members(peer_urls_by_name: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the names of the members that accept connections at their old addresses."""
    results = await asyncio.gather(*map(_is_listening, peer_urls_by_name.values()))
    return [
        name for name, is_listening in zip(peer_urls_by_name, results, strict=True) if is_listening
    ]


async def _is_listening(urls: Sequence[str]) -> bool:
    """Return whether any of a member's URLs accepts connections."""
    for url in urls:
        address = parse_service_url(url).address
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                _, writer = await asyncio.open_connection(address.host, address.port)
        except OSError, TimeoutError, DrayError:  # try the next URL
            continue
        writer.close()
        return True
    return False
