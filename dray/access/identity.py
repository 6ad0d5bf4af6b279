"""Defines the identity (node, scheduler, user or token) that a certificate carries.

Each certificate that a cluster issues has one URI, such as `dray://node/ID`, and no address,
because a node's address may change. Servers are verified by `SCHEDULER_TLS_SERVER_NAME`.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final
lazy from urllib.parse import quote, unquote

SCHEDULER_TLS_SERVER_NAME: Final = "scheduler.dray.internal"
"""Host name in every scheduler certificate; clients verify it whatever address they dial."""

CA_ORGANIZATION_NAME: Final = "dray cluster authority"
"""Organization in the subject of every CA that a dray cluster generates."""

RECOVER_ADMIN_HINT: Final = (
    "if no admin can log in, run `sudo dray cluster recover-admin` on a manager"
)
LOGIN_HINT: Final = f"`dray login`, with a token from an admin; {RECOVER_ADMIN_HINT}"

REMOVED_NODE_ERROR_KEY: Final = "removed_node"
"""Key in the context of the error that refuses a removed node's certificate."""

_URI_SCHEME: Final = "dray://"


class IdentityKind(enum.Enum):
    """The kind of a certificate's subject; the value appears in the URI."""

    NODE = "node"
    """A node; the name is its id."""
    SCHEDULER = "scheduler"
    """A scheduler; the name is its id."""
    USER = "user"
    """A person or program; the name is the user's."""
    TOKEN = "token"  # noqa: S105  (a part of a URI)
    """The holder of a join token or deploy key before the login; the name is its id."""
    DEPLOY_KEY = "deploy-key"
    """A login with a deploy key; the name is a query string with the key's id and the CI job."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The subject of a certificate."""

    kind: IdentityKind
    name: str

    def uri(self) -> str:
        """Return the URI that certificates carry."""
        return f"{_URI_SCHEME}{self.kind.value}/{quote(self.name, safe='')}"

    @classmethod
    def parse(cls, uri: str) -> Identity | None:
        """Parse an identity URI; return None if this version does not recognize it."""
        kind, _, name = uri.removeprefix(_URI_SCHEME).partition("/")
        known = {member.value: member for member in IdentityKind}
        if not uri.startswith(_URI_SCHEME) or kind not in known or not name:
            return None
        return cls(known[kind], unquote(name))


def format_audience(authority_id: str, key_id: str) -> str:
    """Return a deploy key's OIDC audience.

    It names the pinned CA, so a cluster that receives a job's token cannot replay it to another.
    """
    return f"dray:{authority_id}:{key_id}"


def parse_user_name(uri: str) -> str:
    """Return the user name in an identity URI, or "" if it does not name a user."""
    identity = Identity.parse(uri)
    return identity.name if identity and identity.kind is IdentityKind.USER else ""
