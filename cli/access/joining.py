"""Shows a token to a cluster and gets a certificate for it.

Used by `dray join` and `dray login`. What goes wrong at a first contact is said in the words of
whoever typed the command, because TLS only says that the connection was closed.
"""

from __future__ import annotations

import asyncio
import getpass
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from dray.access.authority import certificate_request, key_pem, new_key
from dray.access.token import Token
from dray.addresses import HostPort
from dray.cli.access.contact import Met, meet
from dray.cli.exit_status import UsageError
from dray.client import Client, ClientLimits
from dray.clock import SystemClock
from dray.errors import DrayError, FailedPrecondition, Unavailable
from dray.names import ClusterId
from dray.tls import Tls

if TYPE_CHECKING:
    from dray.views import JoinResponse

__all__ = ["Admitted", "enter", "read_token", "until_met"]

TOKEN_VARIABLE: Final = "DRAY_TOKEN"  # noqa: S105  (a name)
_LINE_MAX: Final = 1_000
CLOCKS_APART_S: Final = 300.0  # beyond, certificates and logs mislead; they themselves bear a day
_AGAIN_S: Final = 1.0
_LIMITS: Final = ClientLimits(call_s=20.0, attempt_s=10.0, unreachable_s=3.0)


@dataclass(frozen=True, slots=True)
class Admitted:
    """What a machine or person has after joining.

    Attributes:
        reply: The cluster's answer.
        private_key: The key that was made here, PEM. It has not left this machine.
        ahead_s: How far this machine's clock is ahead of the cluster's.
    """

    reply: JoinResponse
    private_key: bytes
    ahead_s: float = 0.0

    @property
    def tls(self) -> Tls:
        """What is shown to schedulers from now on."""
        from dray.access.identity import SERVER_NAME

        return Tls(self.reply.certificate, self.private_key, self.reply.authorities, SERVER_NAME)

    @property
    def clock_problem(self) -> str:
        """That this machine's clock is far off; empty: it is not."""
        if abs(self.ahead_s) <= CLOCKS_APART_S:
            return ""
        side = "ahead of" if self.ahead_s > 0 else "behind"
        return f"this machine's clock is {_duration(abs(self.ahead_s))} {side} the cluster's"


def read_token(given: str | None, environment: Mapping[str, str]) -> str:
    """Return the token that a person means; command lines are public, so there are other ways.

    Args:
        given: What `--token` says: the token, or "-" for the first line of standard input.
        environment: Where it is otherwise looked for. A terminal is asked last, without an echo.

    Raises:
        UsageError: There is none.
    """
    text = environment.get(TOKEN_VARIABLE, "") if given is None else given
    is_terminal = sys.stdin.isatty()
    if text == "-" or (not text and is_terminal):
        text = getpass.getpass("token: ") if is_terminal else sys.stdin.readline(_LINE_MAX)
    if not text.strip():
        raise UsageError("no token is given", hint=f"--token TOKEN, --token - or {TOKEN_VARIABLE}")
    return text


async def enter(
    address: HostPort, text: str, *, node_id: str = "", node_name: str = "", cluster_id: str = ""
) -> Admitted:
    """Join with a token.

    Args:
        address: Of any scheduler.
        text: The token.
        node_id: Id of this machine as a node; empty: a person joins.
        node_name: Its name.
        cluster_id: The cluster to which this machine belongs, so that no other one lets it in;
            empty: none.

    Raises:
        InvalidRequest: The text is not a token.
        Unavailable: Nobody answers at the address.
        FailedPrecondition: It is no scheduler, or one of another cluster; the token is refused; or
            a machine's clock is far off. For a person that is no reason: their token is used now.
        DrayError: The cluster's own refusal.
    """
    token, key, clock = Token.parse(text), new_key(), SystemClock()
    tls = token.tls(clock.unix_s())
    if await asyncio.to_thread(meet, address, tls) is Met.OTHERS:
        raise FailedPrecondition(
            f"{address} belongs to another cluster than this token",
            hint="copy both from one line that `dray token` has printed",
        )
    try:
        # Also when it refuses: a new token takes a moment to reach every scheduler.
        async with Client([address], tls=tls, limits=_LIMITS) as client:
            client.cluster_id = ClusterId(cluster_id) if cluster_id else None
            reply = await client.join(
                certificate_request(key), node_id=node_id, node_name=node_name
            )
    except Unavailable as error:
        if await asyncio.to_thread(meet, address, tls) is not Met.REFUSES:
            raise
        raise FailedPrecondition(
            f"{address} does not accept this token: it has expired, was used up or was revoked",
            hint="get a new one: `dray token` for a machine, `dray token --user NAME` for a person",
        ) from error
    admitted = Admitted(reply, key_pem(key), clock.unix_s() - reply.now_unix_s)
    if node_id and admitted.clock_problem:
        raise FailedPrecondition(
            admitted.clock_problem,
            hint="set the clock (`timedatectl set-ntp true`), then run the command again",
        )
    return admitted


async def until_met(address: HostPort, text: str, limit_s: float) -> None:
    """Wait until a scheduler answers at an address and accepts a token.

    Raises:
        DrayError: Why it did not within the limit.
    """
    token, clock = Token.parse(text), SystemClock()
    began_s = clock.monotonic_s()
    while True:
        left_s = limit_s - (clock.monotonic_s() - began_s)
        try:
            met = await asyncio.to_thread(meet, address, token.tls(clock.unix_s()))
            if met is Met.OURS or left_s <= 0:
                return  # else `enter` says what is wrong
        except DrayError:
            if left_s <= 0:
                raise
        await clock.sleep(_AGAIN_S)


def _duration(seconds: float) -> str:
    return f"{seconds / 3600:.0f} h" if seconds >= 5400 else f"{seconds / 60:.0f} min"
