"""The input of a write (`Call`), and its changes before they are committed (`Draft`)."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

from dray.errors import RevisionConflict
from dray.model import RevisionOutcome, ServiceKey, ServiceRecord
from dray.names import RequestId
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import Claim
from dray.scheduler.store.interface import Compare, Operation, Put

__all__ = ["Call", "Draft", "check_revision"]


@dataclass(frozen=True, slots=True)
class Call:
    """What every write is made with.

    Attributes:
        request_id: Id of the request.
        now_unix_s: When it was accepted.
        if_revision: Revision that the object must still have; 0: it must not exist; None: any.
        in_use: Returns the revisions of a service that its tasks run: those are kept, however old.
            None: they are not known, and no old revision is deleted.
        by: The user who asks for it; empty: it is not known.
        has_failed: Returns whether all tasks of a service have ended for good, and one has failed.
            None: it is not known.
        observed_outcome: Returns what the tasks of a revision show of it. None: it is not known.
    """

    request_id: RequestId
    now_unix_s: float
    if_revision: int | None = None
    in_use: Callable[[ServiceKey], Collection[int]] | None = None
    by: str = ""
    has_failed: Callable[[ServiceKey], bool] | None = None
    observed_outcome: Callable[[ServiceRecord], RevisionOutcome] | None = None


@dataclass(frozen=True, slots=True)
class Draft:
    """A write that is ready to be committed.

    Attributes:
        compares: What must still hold.
        operations: What is written; empty: nothing changes.
        after: The store as it would be.
        reply: The answer, a class of `dray.views`. A `revision` of 0 in it is that of the commit.
        project: Whose write it is; empty: of no project.
        ahead: What must be stored before, and has no effect without it.
        claims: Addresses that must be taken before.
        staged: What is written beside `operations`, of any size: it holds at the same moment.
    """

    compares: tuple[Compare, ...]
    operations: tuple[Operation, ...]
    after: Snapshot
    reply: Any
    project: str = ""
    ahead: tuple[Put, ...] = ()
    claims: tuple[Claim, ...] = ()
    staged: tuple[Operation, ...] = ()


def check_revision(what: str, asked: int | None, found: int) -> None:
    """Refuse a write of an object that has changed since the caller read it.

    Args:
        what: The object, for the message.
        asked: The call's `if_revision`.
        found: The object's revision; 0: it does not exist.

    Raises:
        RevisionConflict: They differ.
    """
    if asked is None or asked == found:
        return
    if asked == 0:
        text = f"{what} exists already, at revision {found}"
    elif found == 0:
        text = f"{what} does not exist, so it has no revision {asked}"
    else:
        text = f"{what} is at revision {found}, not {asked}"
    raise RevisionConflict(
        text, hint="read it again, then repeat your change", context={"revision": str(found)}
    )
