"""Defines the notes and warnings of a deployment as values, and turns them into lines."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final
lazy import hashlib

lazy from dray.views.text import join_truncated

DIGEST_BYTES: Final = 4
_VARIABLE_BIT: Final = 0x80  # in a digest's first byte
_SUBJECTS_SHOWN_MAX: Final = 5
_CHOOSE_NODE: Final = "choose the node with deploy.placement.constraints"


class Importance(enum.IntEnum):
    """When a notice is shown without `--notes`."""

    DETAIL = enum.auto()
    """Never: it explains, and needs no action."""
    ADVICE = enum.auto()
    """When it is new."""
    DANGER = enum.auto()
    """When it is new, with all its subjects: it concerns data or security."""
    UNMET = enum.auto()
    """Always: the cluster does not do what the files ask for."""


@dataclass(frozen=True, slots=True, eq=False)
class _Style:
    """How a kind is shown; `template` words a group, with its `{names}` and `{cause}`."""

    importance: Importance
    template: str = ""
    label: str = "warning"


def _detail(text: str) -> _Style:
    return _Style(Importance.DETAIL, text + ": {names}", "note")


class NoticeKind(enum.Enum):
    """What a notice is about. Its name is part of the digests that clusters store."""

    # The files.
    FILE = _Style(Importance.ADVICE)
    IGNORED_KEY = _Style(Importance.ADVICE, label="ignored")
    UNKNOWN_VARIABLE = _Style(Importance.ADVICE)  # noqa: PIE796 - styles are compared by identity
    MISPLACED_EXTENSION = _Style(Importance.UNMET)
    UNSET_VARIABLE = _Style(  # it may be a password
        Importance.DANGER,
        "these variables are not set, so empty strings are used: {names} (set them, or write $$ "
        "for a dollar sign)",
    )
    UNSET_IN_ENV_FILE = _Style(
        Importance.DANGER,
        "in env files, the values of {names} use variables that are not set (set them, or put the "
        "values in single quotes to keep the dollar sign)",
    )
    STORED_SECRET = _Style(
        Importance.DANGER,
        "{names} have no value here; values that the cluster has are kept",
        "note",
    )
    EMPTY_SECRET = _Style(Importance.DANGER, label="note")

    # Local paths.
    COPIED = _detail("copied, so an edit needs another `dray up`")
    COPIED_READ_ONLY = _Style(
        Importance.ADVICE, "copied to the containers, read-only: {names}", "note"
    )
    DIRECTORY_VOLUME = _Style(
        Importance.DANGER,
        "writable, so kept as volumes on the node of their services: {names}; add `:ro` to those "
        "that containers only read",
        "note",
    )
    IMPORTED_PATH = _Style(
        Importance.DANGER,
        "{names} stay mounted from their node; with `:ro`, they are copied",
        "note",
    )
    EMPTY_PATH = _Style(
        Importance.DANGER,
        "kept on the service's node, and created empty unless a node has it: {names}",
    )
    DATA_NOT_SENT = _Style(
        Importance.DANGER, "not sent, because it looks like data (--send-data sends it): {names}"
    )
    SERVER_DIRECTORY = _Style(
        Importance.DANGER,
        "read from {cause}, and mirrored to other nodes, so edit them there: {names}",
        "note",
    )
    SERVER_DIRECTORY_KEPT = _Style(Importance.UNMET)  # noqa: PIE796 - compared by identity
    SERVER_DIRECTORY_COPIED = _Style(
        Importance.DANGER,
        "copied into volumes, so these paths do not show what containers write: {names}",
        "note",
    )
    UNKNOWN_MODES = _Style(
        Importance.ADVICE,
        "all files of this checkout show mode {names}, so deployed files keep their modes, and new "
        "ones get the usual ones; if these modes are intended, run `chmod -x` on the Compose file",
        "note",
    )
    STRICT_UMASK = _Style(
        Importance.ADVICE,
        "this checkout has umask {names}, so read-only files keep the wider modes that are "
        "deployed; to make one private, declare it under `secrets:` with a `mode`",
        "note",
    )
    FILE_ACCESS = _Style(Importance.DANGER)
    MISSING_FILE = _Style(
        Importance.ADVICE, "missing, so created as directories despite their names: {names}"
    )
    MOUNT_PLACE = _Style(Importance.DETAIL, label="note")
    RETIRED_PATH = _Style(Importance.UNMET)  # noqa: PIE796 - styles are compared by identity
    NOT_COPIED = _Style(
        Importance.UNMET,
        "already mounted from the node's disk, and not copied from this host{cause}: {names}",
    )

    # Images.
    UNKNOWN_DIGEST = _Style(
        Importance.ADVICE, "nodes may run different images for {names}: no digest is known: {cause}"
    )
    STALE_IMAGE = _Style(Importance.UNMET)  # noqa: PIE796 - styles are compared by identity
    NODE_IMAGE = _Style(Importance.ADVICE)  # noqa: PIE796 - styles are compared by identity
    KEPT_IMAGE = _Style(
        Importance.UNMET,
        "keeping the deployed image of {names}{cause}; to build a new one, pass --build",
        "note",
    )
    PLANNED_BUILD = _Style(Importance.UNMET, "would build the image of {names}", "note")
    PUBLISHED_IMAGE = _Style(
        Importance.UNMET,
        "the registry has the image of {names}; to build and push your own, pass --build",
        "note",
    )
    LOCAL_IMAGE = _Style(
        Importance.ADVICE,
        "{names} are not sent to the nodes; with `build`, they are",
    )

    # What containers get under `docker compose`, and lack here.
    CLIENT_PROXY = _Style(Importance.ADVICE)  # noqa: PIE796 - styles are compared by identity
    DOCKER_RANGE = _Style(
        Importance.DANGER,
        "containers have addresses in {cause}, not in Docker's 172.16.0.0/12; to trust them, add "
        "{cause} to the ranges of {names}",
    )
    READ_ONLY_FILE = _Style(
        Importance.ADVICE, "{names}: each is mounted read-only, whatever its mode; edit a copy"
    )
    VIRTUAL_IP = _Style(
        Importance.ADVICE,
        "each of {names} resolves to one virtual IP; to discover its replicas, use tasks.NAME",
    )
    COMPOSE_LABELS = _Style(
        Importance.ADVICE,
        "{names} mention com.docker.compose.* labels, which dray does not set except on the "
        "server of an import; use dray.project, dray.service and dray.slot",
    )
    SHARED_NAME = _Style(
        Importance.ADVICE, "the replicas of each of {names} share its container_name as a DNS name"
    )

    # What a service expects of its host.
    HOST_PROGRAMS = _Style(
        Importance.ADVICE,
        "{names} name their host, where they reach published ports, but only those programs on "
        f"the host's network that run on the same node; {_CHOOSE_NODE}",
    )
    HOST_PROCESSES = _Style(
        Importance.ADVICE,
        f"{{names}} see only the processes of their node; make them global, or {_CHOOSE_NODE}",
    )
    DEVICE = _Style(Importance.ADVICE, f"not every node may have {{names}}; {_CHOOSE_NODE}")
    LOCAL_SOCKET = _Style(
        Importance.ADVICE,
        "through Docker's socket, {names} reach only the containers of their node; {cause}",
    )
    WRITABLE_SOCKET = _Style(
        Importance.ADVICE,
        "{names} see the containers of all nodes, but can change only those of their own; if they "
        "only read, mount Docker's socket with `:ro`",
    )

    # Restarts and jobs.
    JOB = _detail("these services are jobs, whose containers are removed when they end")
    IMPLIED_RESTART = _detail(
        "with their `deploy:` keys, these services always restart, as in Swarm"
    )
    NO_LONGER_RESTARTED = _Style(  # only the deployment that changes the policy has it
        Importance.UNMET,
        "without `restart` in the file, these services are no longer restarted when they exit: "
        "{names}; to keep one running, add `restart: unless-stopped`",
        "note",
    )
    NO_LONGER_RETRIED = _Style(
        Importance.UNMET,
        "without `restart` in the file, these jobs are no longer retried when they fail: {names}; "
        "to retry one, add `restart: on-failure`",
        "note",
    )
    PRE_STOP = _detail("pre_stop also runs when these services are updated, moved or scaled down")

    # Databases and risks.
    OPEN_DATABASE = _Style(
        Importance.DANGER,
        "these database ports are published on all addresses of {cause}, and ufw does not close "
        'them: {names}; services reach them without `ports`, and "127.0.0.1:PORT:PORT" keeps '
        "other hosts out",
    )
    ANONYMOUS_DATABASE = _Style(
        Importance.DANGER,
        "{names} keep their databases in anonymous volumes, which stay behind after a rename: "
        "mount named volumes",
    )
    NO_BACKUP = _Style(Importance.DANGER, "{names} hold databases and have no backup; {cause}")
    OUTAGE = _Style(
        Importance.ADVICE, "the loss of a node would affect {names}; `--dry-run --notes` shows how"
    )


VARIABLE_KINDS: Final = (NoticeKind.UNSET_VARIABLE, NoticeKind.UNSET_IN_ENV_FILE)


@dataclass(frozen=True, slots=True)
class Notice:
    """One thing to tell the user of a deployment.

    Attributes:
        subject: The service, path or variable. With the kind, it identifies the notice.
        text: The sentence for a notice that is alone; empty: the kind's template.
        cause: Only notices with the same cause form a group.
        is_deployed: Whether the deployed project has its cause too; None: that does not show.
        services: Those that cause it. The manager sets `is_deployed` by them, if there are any.
    """

    kind: NoticeKind
    subject: str
    text: str = ""
    cause: str = ""
    is_deployed: bool | None = None
    services: tuple[str, ...] = ()

    @property
    def importance(self) -> Importance:
        """That of its kind."""
        return self.kind.value.importance

    @property
    def digest(self) -> bytes:
        """What a cluster stores to remember it; the same in every checkout."""
        identity = f"{self.kind.name} {self.subject}".encode(errors="backslashreplace")
        first, *rest = hashlib.sha256(identity).digest()[:DIGEST_BYTES]
        is_variable = self.kind in VARIABLE_KINDS
        return bytes((first | _VARIABLE_BIT if is_variable else first & ~_VARIABLE_BIT, *rest))

    def __str__(self) -> str:
        """Return its sentence."""
        return self.text or self.kind.value.template.format(names=self.subject, cause=self.cause)


def is_variable_digest(digest: bytes) -> bool:
    """Return whether a stored digest is that of an unset variable."""
    return bool(digest[0] & _VARIABLE_BIT)


def format_notices(notices: Iterable[Notice], *, is_labelled: bool = True) -> list[str]:
    """Return the lines of `group_notices`, by default each after its label."""
    groups = group_notices(notices)
    return [f"{kind.value.label}: {text}" if is_labelled else text for kind, text in groups]


def group_notices(
    notices: Iterable[Notice], *, is_complete: bool = False
) -> list[tuple[NoticeKind, str]]:
    """Return one line for the notices of each kind and cause, if the kind has a template.

    Args:
        is_complete: No list of subjects is shortened.
    """
    groups: dict[object, dict[str, Notice]] = {}
    for notice in notices:
        key = (notice.kind, notice.cause) if notice.kind.value.template else str(notice)
        groups.setdefault(key, {})[notice.subject] = notice
    lines = []
    for group in groups.values():
        first = next(iter(group.values()))
        style, text = first.kind.value, str(first)
        if len(group) > 1 and style.template:
            is_cut = style.importance < Importance.DANGER and not is_complete
            names = join_truncated(list(group), _SUBJECTS_SHOWN_MAX if is_cut else len(group))
            text = style.template.format(names=names, cause=first.cause)
        lines.append((first.kind, text))
    return lines
