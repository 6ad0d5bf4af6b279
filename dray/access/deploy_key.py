"""Formats and parses the text of a deploy key: a token, and the addresses of the managers.

A key that is bound to OIDC has the same parts but is public. Its token only passes the mTLS
handshake, so that the API needs no listener without client certificates.
"""

from __future__ import annotations

import base64
import hashlib
from dataclasses import dataclass
from typing import Final

from dray.access.identity import format_audience
from dray.access.token import Token, compute_token_id
from dray.addresses import HostPort, parse_host_ports
from dray.errors import InvalidRequest

_SECRET_PREFIX: Final = "DRAY-KEY-1-"  # noqa: S105  (only its prefix)
_OIDC_PREFIX: Final = "DRAY-OIDC-1-"
_CHECKSUM_BYTES: Final = 4
_TEXT_CHARS_MAX: Final = 16_384


@dataclass(frozen=True, slots=True)
class DeployCredential:
    """The contents of `DRAY_DEPLOY_KEY`.

    Attributes:
        token: The CA to trust, and the secret.
        hosts: The schedulers to connect to.
        needs_oidc: Whether the cluster also requires the job's OIDC token.
    """

    token: Token
    hosts: tuple[HostPort, ...]
    needs_oidc: bool = False

    @classmethod
    def parse(cls, text: str) -> DeployCredential:
        """Parse a deploy key, ignoring white space. Errors never contain the text.

        Raises:
            InvalidRequest: It is malformed or incomplete.
        """
        text = "".join(text[:_TEXT_CHARS_MAX].split())
        prefix = _OIDC_PREFIX if text.startswith(_OIDC_PREFIX) else _SECRET_PREFIX
        if not text.startswith(prefix):
            raise InvalidRequest(
                "this is not a deploy key", hint="an admin creates one: `dray deploy-key add USER`"
            )
        encoded = text.removeprefix(prefix)
        try:
            raw = base64.b32decode(encoded, padded=False)
            body = raw[:-_CHECKSUM_BYTES]
            if raw != _append_checksum(prefix, body):
                raise ValueError("wrong checksum")
            token = Token.from_bytes(body[: Token.SIZE_BYTES])
            hosts = parse_host_ports(body[Token.SIZE_BYTES :].decode())
        except (ValueError, InvalidRequest) as error:
            raise InvalidRequest(
                "the deploy key is incomplete or was changed",
                hint="copy it again, completely: it is one long word",
            ) from error
        return cls(token, hosts, prefix == _OIDC_PREFIX)

    @property
    def text(self) -> str:
        """One word of letters, digits and hyphens, which CI systems can mask in their logs."""
        prefix = _OIDC_PREFIX if self.needs_oidc else _SECRET_PREFIX
        body = self.token.to_bytes() + ",".join(map(str, self.hosts)).encode()
        return prefix + base64.b32encode(_append_checksum(prefix, body), padded=False).decode()

    @property
    def audience(self) -> str:
        """The audience that the job's OIDC token must have."""
        return format_audience(compute_token_id(self.token.ca_public_key), self.token.token_id)


def _append_checksum(prefix: str, body: bytes) -> bytes:
    return body + hashlib.sha256(prefix.encode() + body).digest()[:_CHECKSUM_BYTES]
