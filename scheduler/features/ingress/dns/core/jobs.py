"""Defines what the scheduler asks of its DNS worker process, and what it gets back."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:  # the worker starts faster without it
    from dray.views import DnsName

CHALLENGE_LABEL: Final = "_acme-challenge"


@dataclass(frozen=True, slots=True)
class Job:
    """A change of one name. Without addresses or a text, the name is only read.

    Attributes:
        addresses: Where it should lead.
        ttl_s: The TTL of its address records; 0: it stays.
        added_text: A TXT record to add beside the others.
        removed_text: A TXT record to remove.
    """

    name: str
    addresses: Sequence[str] | None = None
    ttl_s: int = 0
    added_text: str = ""
    removed_text: str = ""
    is_dry_run: bool = False


@dataclass(frozen=True, slots=True)
class Outcome:
    """A name's addresses and their longest TTL, before and after a job.

    Attributes:
        problem: Why records stay that lead to no entry node.
        error: Why the job failed. It may have been carried out in part.
    """

    old_addresses: Sequence[str] = ()
    old_ttl_s: int = 0
    addresses: Sequence[str] = ()
    ttl_s: int = 0
    problem: str = ""
    error: str = ""


def build_job(name: DnsName, addresses: Sequence[str] | None) -> Job | None:
    """Return the job that keeps a name; None: its addresses are not decided yet."""
    if name.is_certificate_only:  # a read shows bad credentials long before a renewal needs them
        return Job(CHALLENGE_LABEL + name.name.removeprefix("*"))
    return None if addresses is None else Job(name.name, addresses, name.ttl_s)
