"""Formats the public DNS names that dray keeps, and the plan for new ones."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from dray.cli.views.tables import Table
from dray.views import DnsNamePlan, DnsNameStatus

_LONG_TTL_S: Final = 300


@dataclass(frozen=True, slots=True)
class DnsNamesView:
    """The names with what their providers last reported."""

    names: Sequence[DnsNameStatus]

    def table(self) -> Table:
        """Return one row per name."""
        rows = tuple(
            (
                item.name,
                item.provider,
                "(certificate only)" if item.is_certificate_only else ", ".join(item.addresses),
                f"{item.ttl_s} s" if item.addresses else "",
                item.problem or ("ok" if item.revision else "pending"),
            )
            for item in self.names
        )
        return Table(
            ("NAME", "PROVIDER", "ADDRESSES", "TTL", "STATUS"),
            rows,
            has_notes_column=True,
            empty_text="no DNS names; `dray ingress dns add` hands one over",
        )

    def to_json(self) -> object:
        """Return a list of objects; their keys are stable across versions."""
        return [
            {
                "name": item.name,
                "zone": item.zone,
                "provider": item.provider,
                "certificate_only": item.is_certificate_only,
                "addresses": list(item.addresses),
                "ttl_s": item.ttl_s,
                "problem": item.problem,
            }
            for item in self.names
        ]


def format_plan(plan: DnsNamePlan) -> Iterator[str]:
    """Yield the lines that show how a name's records would change."""
    yield plan.name
    for address in dict.fromkeys((*plan.addresses, *plan.old_addresses)):
        is_new, is_kept = address not in plan.old_addresses, address in plan.addresses
        sign = "+" if is_new else " " if is_kept else "-"
        yield f"  {sign} {'AAAA' if ':' in address else 'A':4} {address}"
    if plan.old_addresses and plan.old_ttl_s != plan.ttl_s:
        yield f"  ~ TTL  {plan.old_ttl_s} s -> {plan.ttl_s} s"
    elif plan.addresses:
        yield f"    TTL  {plan.ttl_s} s"
    if plan.ttl_s > _LONG_TTL_S:
        yield "  A failover and each drain take as long as the TTL; --ttl 60 lowers it."
    if plan.name.startswith("*"):
        yield f"  Certificate orders add a temporary TXT record to _acme-challenge{plan.name[1:]}."
