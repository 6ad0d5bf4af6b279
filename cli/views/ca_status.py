"""Formats the cluster's certificate authorities (CAs) and the progress of a CA rotation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp
from dray.views.text import pluralize

if TYPE_CHECKING:
    from dray.views import ClusterAuthority, GetAuthorityResponse


_NAMES_LISTED_MAX = 20  # in a row of the table


@dataclass(frozen=True, slots=True)
class AuthorityView:
    """The CAs, and who still depends on an older one; `now_s` is the wall clock."""

    reply: GetAuthorityResponse
    now_s: float

    def table(self) -> Table:
        """Return one row per CA, then who must renew before the older ones are retired."""
        reply = self.reply
        rows = [
            (f"CA {authority.authority_id}", self._describe_ca_state(authority))
            for authority in reply.authorities
        ]
        if reply.nodes:
            rows.append(("nodes to renew", _format_names(reply.nodes)))
        if reply.users:
            rows.append(("users to renew", _format_names(reply.users)))
        if reply.tokens:
            text = (
                f"{pluralize(len(reply.tokens), 'token')}, which would become invalid with the "
                "older ones"
            )
            rows.append(("tokens of an older CA", text))
        if reply.managers:
            rows.append(("etcd members to renew", _format_names(reply.managers)))
        return Table(("ITEM", "STATUS"), tuple(rows))

    def _describe_ca_state(self, authority: ClusterAuthority) -> str:
        since = f"trusted for {format_age(authority.since_unix_s, self.now_s)}"
        if authority.is_signing:
            return f"signs, {since}"
        signing = next(authority for authority in self.reply.authorities if authority.is_signing)
        is_newer = authority.since_unix_s > signing.since_unix_s
        return f"signs in a moment, {since}" if is_newer else f"no longer signs, {since}"

    def to_json(self) -> object:
        """Return an object; its keys are stable across versions."""
        return {
            "authorities": [
                {
                    "id": authority.authority_id,
                    "since": format_timestamp(authority.since_unix_s),
                    "signing": authority.is_signing,
                }
                for authority in self.reply.authorities
            ],
            "nodes": list(self.reply.nodes),
            "users": list(self.reply.users),
            "tokens": list(self.reply.tokens),
            "managers": list(self.reply.managers),
        }


def _format_names(names: tuple[str, ...]) -> str:
    more = len(names) - _NAMES_LISTED_MAX
    return ", ".join(names[:_NAMES_LISTED_MAX]) + (f" and {more} more" if more > 0 else "")
