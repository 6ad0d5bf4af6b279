"""Collects the notices of a deployment, and reports those that are new to the cluster.

A project's stored source has the digests of the notices that held at its last deployment. A notice
is new if its digest is not among them. Without digests, as after an import or in a source that
an earlier release stored, a notice is new unless the deployed project shows otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Set
from dataclasses import replace
from typing import Final

from dray.cluster.notices import (
    DIGEST_BYTES,
    Importance,
    Notice,
    NoticeKind,
    group_notices,
    is_variable_digest,
)
from dray.convert.wire import SOURCE_BYTES_MAX
from dray.model import ProjectSource
from dray.views import DeployNotice, FileNotice, Submission

_MARKER: Final = bytes(DIGEST_BYTES)  # tells a deployment without notices from an unknown one
_FIELD_OVERHEAD_BYTES: Final = 3  # protobuf's tag and length


def parse_notice(sent: FileNotice, deployed: Set[str] = frozenset()) -> Notice:
    """Return a submitted notice, given the deployed services."""
    kind = NoticeKind.__members__.get(sent.kind, NoticeKind.FILE)  # a later release has more
    is_deployed = set(sent.services) <= deployed if sent.services else sent.is_deployed
    return Notice(kind, sent.subject, sent.text, sent.cause, is_deployed)


class NoticeLog:
    """The notices of one deployment."""

    def __init__(
        self,
        emit: Callable[[DeployNotice], None],
        submission: Submission,
        deployed: ProjectSource | None,
    ) -> None:
        """Report to `emit` what is new since the deployment of the source `deployed`."""
        self._emit = emit
        self._shows_all, self._shows_details = submission.all_notices, submission.shows_details
        stored = deployed.notice_digests if deployed and submission.remembers_notices else b""
        self._stored = {stored[i : i + DIGEST_BYTES] for i in range(0, len(stored), DIGEST_BYTES)}
        self._notices: list[Notice] = []
        self._reported_count = 0

    def add(self, notices: Iterable[Notice]) -> None:
        """Keep notices for the next `report`."""
        self._notices += notices

    def report(self) -> None:
        """Report the notices that were added since the last call."""
        pending, self._reported_count = self._notices[self._reported_count :], len(self._notices)
        shown = filter(self._is_shown, pending)
        for kind, text in group_notices(shown, is_complete=self._shows_all):
            self._emit(DeployNotice(text, kind.value.label, kind.name.lower()))

    def warn(self, text: str, *, field: str = "") -> None:
        """Report a warning that is never remembered, or a note if it begins with "note: "."""
        label = "note" if text.startswith("note: ") else "warning"
        self._emit(DeployNotice(text.removeprefix("note: "), label, field=field))

    def count_hidden(self) -> int:
        """Return how many more lines `--notes` would print."""
        return len(group_notices(item for item in self._notices if not self._is_shown(item)))

    def record_in(
        self, source: ProjectSource, later: Iterable[Notice] = (), *, is_partial: bool = False
    ) -> ProjectSource:
        """Return a source with the digests that fit into it; the other notices will be repeated.

        Args:
            later: Notices that are added after the apply.
            is_partial: Some services are left out, so what was stored about them stays.
        """
        remembered = (Importance.ADVICE, Importance.DANGER)
        digests = {
            item.digest for item in (*self._notices, *later) if item.importance in remembered
        }
        if is_partial:
            if _MARKER not in self._stored and any(item.is_deployed for item in self._notices):
                return source  # the other services' notices would count as new
            # A variable that was set for some of the services is new when it is unset again.
            changed = set(filter(is_variable_digest, digests ^ self._stored))
            digests = (digests | self._stored) - changed
        texts = (
            *source.files,
            *source.env_files,
            source.directory,
            *source.git_remotes,
            source.git_url,
            "",
        )
        used_bytes = sum(len(text.encode()) + _FIELD_OVERHEAD_BYTES for text in texts)
        count_max = max(0, (SOURCE_BYTES_MAX - used_bytes) // DIGEST_BYTES)
        return replace(source, notice_digests=b"".join(sorted({_MARKER, *digests})[:count_max]))

    def _is_shown(self, notice: Notice) -> bool:
        if self._shows_all or notice.importance is Importance.UNMET:
            return True
        if notice.importance is Importance.DETAIL:
            return self._shows_details and not notice.is_deployed
        if notice.importance is Importance.DANGER and notice.is_deployed is False:
            return True  # a revert or a partial deployment has ended it, and left its digest
        return notice.digest not in self._stored if self._stored else not notice.is_deployed
