"""Exchanges a join token for a client certificate, for `dray join` and `dray login`.

Failures of the first connection are diagnosed and explained to the user, because TLS only reports
that the connection was closed.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.access.authority import PrivateKey, create_csr, generate_private_key, private_key_to_pem
from dray.access.key_proof import sign_request
from dray.access.tls_probe import ProbeResult, probe_scheduler
from dray.access.token import Token
from dray.addresses import HostPort
from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.names import ClusterId
from dray.tls import Tls
from dray.utils.polling import poll
lazy from dray.units import format_age

if TYPE_CHECKING:
    from dray.views import JoinResponse


CLOCK_SKEW_MAX_S: Final = 300.0  # more skew makes logs misleading; certificates tolerate a day
_RETRY_INTERVAL_S: Final = 1.0
_JOIN_TIMEOUTS: Final = ClientLimits(call_s=20.0, attempt_s=10.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The credentials that a node or user has after joining.

    Attributes:
        reply: The cluster's response.
        private_key: The locally generated key, PEM. It never leaves this host.
        clock_ahead_s: How far the local clock is ahead of the cluster's.
    """

    reply: JoinResponse
    private_key: bytes
    clock_ahead_s: float = 0.0

    @property
    def tls(self) -> Tls:
        """The TLS credentials for later connections to schedulers."""
        from dray.access.identity import SCHEDULER_TLS_SERVER_NAME

        return Tls(
            self.reply.certificate,
            self.private_key,
            self.reply.authorities,
            SCHEDULER_TLS_SERVER_NAME,
        )

    @property
    def clock_skew_message(self) -> str:
        """A message about excessive clock skew; empty if there is none."""
        if abs(self.clock_ahead_s) <= CLOCK_SKEW_MAX_S:
            return ""
        side = "ahead of" if self.clock_ahead_s > 0 else "behind"
        return f"this host's clock is {format_age(abs(self.clock_ahead_s))} {side} the cluster's"


async def join_with_token(
    address: HostPort,
    text: str,
    *,
    node_id: str = "",
    node_name: str = "",
    cluster_id: str = "",
    key: PrivateKey | None = None,
    previous: Tls | None = None,
    cannot_encrypt: bool = False,
) -> JoinResult:
    """Join a cluster with a token.

    Args:
        address: The address of any scheduler.
        node_id: This host's node id; empty when a user logs in.
        cluster_id: The cluster that this host already belongs to, so that no other admits it; empty
            if none.
        key: The key to certify; None: a new one. A node must retry a failed join with the same key.
        previous: The last credentials of a node that has joined before; they prove its identity.
        cannot_encrypt: This host lacks WireGuard, so a cluster that encrypts must refuse it.

    Raises:
        InvalidRequest: The text is not a token.
        Unavailable: The address is unreachable.
        FailedPrecondition: The server is not a scheduler of this cluster, the token is rejected, or
            a node's clock is far off. Skew does not fail a user's login, whose token is spent by
            then.
        DrayError: The cluster refused the request.
    """
    token, key, clock = Token.parse(text), key or generate_private_key(), SystemClock()
    request = create_csr(key)
    tls = token.create_tls_credentials(clock.unix_s())
    if await asyncio.to_thread(probe_scheduler, address, tls) is ProbeResult.OTHER_CLUSTER:
        raise FailedPrecondition(
            f"{address} belongs to another cluster than this token",
            hint="copy the address and the token from the same `dray token` output",
        )
    try:
        # Try even if the probe was rejected: a new token takes a moment to reach every scheduler.
        async with Client([address], tls=tls, limits=_JOIN_TIMEOUTS) as client:
            client.cluster_id = ClusterId(cluster_id) if cluster_id else None
            reply = await client.join(
                request,
                node_id=node_id,
                node_name=node_name,
                previous_certificate=previous.cert if previous else b"",
                previous_key_signature=sign_request(request, previous.key) if previous else b"",
                cannot_encrypt=cannot_encrypt,
            )
    except Unavailable as error:
        if (
            await asyncio.to_thread(probe_scheduler, address, tls)
            is not ProbeResult.CERTIFICATE_REJECTED
        ):
            raise
        raise FailedPrecondition(
            f"{address} does not accept this token: it has expired, was used up or was revoked",
            hint="get a new one: `dray token` for a node, `dray token --user NAME` for a user",
        ) from error
    result = JoinResult(reply, private_key_to_pem(key), clock.unix_s() - reply.now_unix_s)
    if node_id and result.clock_skew_message:
        raise FailedPrecondition(
            result.clock_skew_message,
            hint="set the clock (`timedatectl set-ntp true`), then run the command again",
        )
    return result


async def choose_scheduler(addresses: Sequence[HostPort], text: str) -> HostPort:
    """Return the first scheduler of a token's cluster that responds; else the first address.

    Raises:
        InvalidRequest: The text is not a token.
    """
    if len(addresses) > 1:
        tls = Token.parse(text).create_tls_credentials(SystemClock().unix_s())
        for address in addresses:
            with contextlib.suppress(DrayError):  # try the next address
                probe = await asyncio.to_thread(probe_scheduler, address, tls)
                if probe is not ProbeResult.OTHER_CLUSTER:  # a new token may not be known yet
                    return address
    return addresses[0]


async def wait_for_scheduler(address: HostPort, text: str, limit_s: float) -> None:
    """Wait until a scheduler responds at an address and accepts a token.

    Raises:
        DrayError: The last failure when the timeout expired.
    """
    token, clock = Token.parse(text), SystemClock()
    async for waited_s in poll(clock, _RETRY_INTERVAL_S, math.inf):
        try:
            probe = await asyncio.to_thread(
                probe_scheduler, address, token.create_tls_credentials(clock.unix_s())
            )
            if probe is ProbeResult.ACCEPTED or waited_s >= limit_s:
                return  # on timeout, `join_with_token` reports the error
        except DrayError:
            if waited_s >= limit_s:
                raise
