"""Creates join and login tokens, with the `dray join` or `dray login` command that uses each."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from cryptography import x509

from dray.access.authority import PublicKey
from dray.access.identity import LOGIN_HINT
from dray.access.token import Token
from dray.addresses import ADDRESSES_MAX, HostPort, is_loopback, parse_host_port
from dray.cli.views.access import token_to_json
from dray.clock import SystemClock
from dray.cluster.ports import API_PORT
from dray.errors import FailedPrecondition
from dray.views import JoinToken, TokenKind

if TYPE_CHECKING:
    from dray.cli.base.context import Context
    from dray.client import Client


_COMMAND_TEMPLATE_BY_KIND: Final = {
    TokenKind.WORKER: "dray join {address} --token {token}",
    TokenKind.MANAGER: "dray join {address} --manager --token {token}",
    TokenKind.USER: "dray login {address} --token {token}",
}


@dataclasses.dataclass(frozen=True, slots=True)
class CreatedToken:
    """A new token.

    Attributes:
        secret_text: The secret token string; the cluster does not store it.
        token: The cluster's record of the token.
        command: The command to run on the other host.
        address: The first manager in that command.
    """

    secret_text: str
    token: JoinToken
    command: str
    address: str

    def to_json(self) -> dict[str, object]:
        """Return the token with its metadata; the names are stable across versions."""
        secret = {"token": self.secret_text, "address": self.address, "command": self.command}
        return secret | token_to_json(self.token)

    def __repr__(self) -> str:
        """Return a representation without the secret."""
        return f"CreatedToken({self.token!r})"


def read_ca_public_key(context: Context) -> PublicKey:
    """Return the public key of the cluster's signing CA. Blocks on the disk.

    Raises:
        FailedPrecondition: The connection does not use a cluster-issued certificate.
    """
    if context.settings.problem is not None:
        raise context.settings.problem
    if context.settings.key_login is not None:
        return context.settings.key_login.credential.token.ca_public_key
    files = context.settings.tls_files
    if files is not None:
        key = _first_public_key(files.read().ca)
        if key is not None:
            return key
    raise FailedPrecondition(
        "this connection has no certificate of the cluster, and tokens need one",
        hint=f"create a cluster with `dray init USER@HOST`, or log in: {LOGIN_HINT}; "
        "a cluster made with `dray init --etcd` has no tokens",
    )


async def create_token(
    client: Client,
    authority: PublicKey,
    kind: TokenKind,
    *,
    user: str = "",
    node: str = "",
    ttl_s: float | None = None,
    uses_max: int | None = None,
    hosts: Sequence[HostPort],
) -> CreatedToken:
    """Create a token.

    Args:
        authority: The public key of the cluster's CA.
        kind: Whether it admits a worker, a manager or a user.
        user: The user that it logs in.
        node: The only node that it admits.
        ttl_s: Its validity; None for the cluster's default.
        uses_max: How often it can be used; None for the cluster's default.
        hosts: The schedulers that this host talks to.

    Raises:
        DrayError: The cluster refuses.
    """
    token = Token.new(authority)
    certificate = token.derive_ca(SystemClock().unix_s()).pem
    reply = await client.create_token(
        certificate, kind, user=user, node=node, ttl_s=ttl_s, uses_max=uses_max
    )
    assert reply.token is not None, "a token without what is kept of it"
    text = pin_ca(token, reply.authority).text
    address = await _find_reachable_scheduler_address(client, hosts)
    # The user may be outside the cluster's network, and that manager may be lost by then.
    public = reply.header.public_addresses if kind is TokenKind.USER else ()
    others = (_format_address(parse_host_port(other)) for other in public)
    addresses = ",".join(list(dict.fromkeys((address, *others)))[:ADDRESSES_MAX])
    return CreatedToken(
        text,
        reply.token,
        _COMMAND_TEMPLATE_BY_KIND[kind].format(address=addresses, token=text),
        address,
    )


def pin_ca(token: Token, ca: bytes) -> Token:
    """Return the token with the signing CA (PEM), which may be newer than this host's login."""
    return dataclasses.replace(token, ca_public_key=_first_public_key(ca) or token.ca_public_key)


async def _find_reachable_scheduler_address(client: Client, hosts: Sequence[HostPort]) -> str:
    """Return a scheduler address for other hosts to use, avoiding loopback addresses."""
    hosts = sorted(hosts, key=lambda host: host != client.channels.host)  # the first may be lost
    candidates = [host for host in hosts if not is_loopback(host.host)]
    if not candidates:
        schedulers = (await client.get_status()).schedulers
        candidates = [
            scheduler.address for scheduler in schedulers if scheduler.address is not None
        ]
    return _format_address((candidates or hosts)[0])


def _format_address(host: HostPort) -> str:
    return host.host if host.port == API_PORT else str(host)


def _first_public_key(certificates: bytes) -> PublicKey | None:
    """Return the key of the first certificate (PEM) if it can be in a token."""
    try:
        key = x509.load_pem_x509_certificate(certificates).public_key()
    except ValueError:
        return None
    return key if isinstance(key, PublicKey) else None
