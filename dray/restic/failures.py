"""Classifies restic's error output, and words the errors.

restic has distinct exit codes only since 0.17, and only for three causes, so texts are matched.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Sequence
from typing import Final

from dray.errors import DrayError, ErrorCode
from dray.restic.location import LocationKind

DAMAGE_TEXT: Final = "has damaged or missing data"

_DETAIL_CHARACTERS_MAX: Final = 300


class Failure(enum.Enum):
    """The cause of an error; `DrayError.context["reason"]` has its value."""

    NOT_INSTALLED = "not-installed"
    WRONG_PASSPHRASE = "wrong-passphrase"  # noqa: S105 - not a secret
    LOCKED = "locked"
    LOCAL_DISK_FULL = "local-disk-full"
    TARGET_FULL = "target-full"
    BAD_HOST_KEY = "bad-host-key"
    BAD_CERTIFICATE = "bad-certificate"
    BAD_REQUEST = "bad-request"
    DELETION_FORBIDDEN = "deletion-forbidden"
    ACCESS_DENIED = "access-denied"
    UNREACHABLE = "unreachable"
    DAMAGED = "damaged"
    NO_REPOSITORY = "no-repository"
    STALLED = "stalled"
    UNREADABLE = "unreadable"
    OTHER = "other"


# restic retries these for up to 15 minutes, in vain.
PERMANENT_FAILURES: Final = frozenset(
    {Failure.TARGET_FULL, Failure.LOCAL_DISK_FULL, Failure.BAD_CERTIFICATE}
    | {Failure.ACCESS_DENIED, Failure.DELETION_FORBIDDEN, Failure.BAD_REQUEST}
)

# The first match wins: a cause comes before the failures that follow from it.
_PATTERN_BY_FAILURE: Final = {
    Failure.WRONG_PASSPHRASE: r"wrong password or no key found",
    Failure.LOCKED: r"repository is already locked",
    Failure.TARGET_FULL: r"no space left|quota exceeded|exceeded.{0,20} quota|storage ?full"
    r"|remaining disk space|insufficient storage|minimum free (disk|drive)|cap exceeded"
    r"|write.*ssh_fx_failure",  # OpenSSH has no code for a full disk
    Failure.BAD_HOST_KEY: r"host key verification failed",
    Failure.BAD_CERTIFICATE: r"x509: |failed to verify certificate|cannot parse root certificate",
    Failure.BAD_REQUEST: r"bucket name (cannot|contains invalid)|specified bucket is not valid"
    r"|authorization header is malformed|addressed using the specified endpoint"
    r"|http response to https client|http request to an https server"
    r"|requests must be made to api port|difference between the request time",
    Failure.DELETION_FORBIDDEN: r"Remove\(<\w+/\w+>\).*(denied|forbidden|not permitted|worm"
    r"|object ?lock|retention|immutab)",
    Failure.ACCESS_DENIED: r"access ?denied|permission denied|read-only file system|forbidden"
    r"|access key id|signature we calculated|no credentials found|operation not permitted",
    Failure.UNREACHABLE: r"connection (refused|reset|closed|lost|timed out|already closed)"
    r"|no such host|no route to host|network is unreachable|could not resolve|i/o timeout"
    r"|dial tcp|broken pipe|handshake timeout|timeout, server|unable to start the sftp session"
    r"|ssh command exited|error talking http to rclone|service unavailable|bad gateway"
    r'|(post|put|get|head|delete) "https?://[^"]*": ',  # Go's HTTP client got no response
    Failure.DAMAGED: r"ciphertext verification failed|invalid data returned|is damaged|wrong data"
    r"|not found in (repository|index)|unknown blob|hash does not match|unexpected content"
    r"|nonce is invalid|invalid file size|file is too short|config file has zero size"
    r"|index is not complete|packs from index missing|pack size does not match"  # of `prune`
    r"|<(data|index)/\w+>.*(no such file|not exist|unexpected eof)",
    Failure.NO_REPOSITORY: r"repository does not exist|bucket does not exist"
    r"|unable to open config file.*(no such file|not exist|not a directory)",
}
_TRAILER_PATTERN: Final = (  # lines that restic prints after the cause
    r"Is there a repository|the `unlock` command|Fatal: There were \d+ errors|signal \w+ received"
    r"|.*context canceled$|github\.com/|(main|runtime|golang\.org)[./]|\S+\.(go|s):\d+$"
    r"|also, the following|(s3|sftp|rclone):\S+$|/\S+$"
)
_ACCESS_HINT_BY_KIND: Final = {
    LocationKind.S3: "check the S3 keys, and that they may list, read, write and delete objects",
    LocationKind.SFTP: "check that the server accepts the ssh key, and that its user may write to "
    "the directory",
}


def classify_line(line: str, local_directories: Sequence[str]) -> Failure:
    """Return the failure that a line reports; errors in `local_directories` are this host's."""
    failure = next(
        (kind for kind, text in _PATTERN_BY_FAILURE.items() if re.search(text, line, re.I)),
        Failure.OTHER,
    )
    is_local = line.startswith("ignoring error for") or any(
        f"{directory}/" in line for directory in local_directories
    )
    if is_local and failure is Failure.TARGET_FULL:
        return Failure.LOCAL_DISK_FULL
    if is_local and failure is Failure.ACCESS_DENIED and "Load(" not in line:
        return Failure.OTHER
    return failure


def find_failure(lines: Sequence[str], local_directories: Sequence[str]) -> tuple[Failure, str]:
    """Return the most specific failure in restic's error output, and the line that reports it."""
    lines_by_failure = {classify_line(line, local_directories): line for line in lines}
    for failure in Failure:
        if failure in lines_by_failure and failure is not Failure.OTHER:
            return failure, lines_by_failure[failure]
    return Failure.OTHER, summarize_output(lines)


def summarize_output(lines: Sequence[str]) -> str:
    """Return the last line that states a cause."""
    return next((line for line in reversed(lines) if not re.match(_TRAILER_PATTERN, line)), "")


def has_failure(error: DrayError, failure: Failure) -> bool:
    """Return whether an error has a cause."""
    return error.context.get("reason") == failure.value


def build_error(failure: Failure, line: str, url: str, kind: LocationKind) -> DrayError:
    """Return the error for a failure; `line` is restic's, without secrets."""
    if failure is Failure.DAMAGED and kind is LocationKind.S3 and "unexpected EOF" in line:
        failure = Failure.UNREACHABLE  # an object is stored whole, so its download was cut
    detail = re.sub(r"^(Fatal: |subprocess ssh: )+|^.* retrying after \S+ ", "", line)
    if len(detail) > _DETAIL_CHARACTERS_MAX:  # Go puts the cause last
        detail = f"…{detail[-_DETAIL_CHARACTERS_MAX:]}"
    code, message, hint = _describe_target_failure(failure, detail, url, kind) or _describe_failure(
        failure, detail, url
    )
    return DrayError(
        message,
        code=code,
        retryable=code is ErrorCode.UNAVAILABLE,
        hint=hint,
        context={"reason": failure.value},
    )


def _describe_target_failure(
    failure: Failure, detail: str, url: str, kind: LocationKind
) -> tuple[ErrorCode, str, str] | None:
    """Return the code, message and hint of a failure to connect to the target or to open it."""
    return {
        Failure.WRONG_PASSPHRASE: (
            ErrorCode.PERMISSION_DENIED,
            f"the passphrase does not open the repository at {url}",
            "use the passphrase that the repository was created with",
        ),
        Failure.NO_REPOSITORY: (
            ErrorCode.NOT_FOUND,
            f"there is no backup repository at {url}",
            "the directory is probably not mounted on this node"
            if kind is LocationKind.DIRECTORY
            else "check the URL, and that the storage behind it is mounted",
        ),
        Failure.UNREACHABLE: (
            ErrorCode.UNAVAILABLE,
            f"cannot reach {url}: {detail}",
            "check that the server runs, and that this node can connect to it",
        ),
        Failure.STALLED: (
            ErrorCode.UNAVAILABLE,
            f"the transfer to or from {url} has stalled: {detail}",
            "check the network and the target's disk",
        ),
        Failure.ACCESS_DENIED: (
            ErrorCode.PERMISSION_DENIED,
            f"access to {url} is denied: {detail}",
            _ACCESS_HINT_BY_KIND.get(kind, "check that root may write to the directory"),
        ),
        Failure.DELETION_FORBIDDEN: (
            ErrorCode.PERMISSION_DENIED,
            f"the backup target {url} forbids deleting: {detail}",
            "allow deleting, or run `restic forget` and `restic prune` with credentials that may",
        ),
        Failure.BAD_CERTIFICATE: (
            ErrorCode.FAILED_PRECONDITION,
            f"the TLS certificate of {url} is not trusted: {detail.rpartition('x509: ')[2]}",
            "check the host name, and give a private CA with --ca-file",
        ),
        Failure.BAD_REQUEST: (
            ErrorCode.FAILED_PRECONDITION,
            f"cannot use {url}: {detail}",
            "check the URL, the region and the node's clock",
        ),
        Failure.BAD_HOST_KEY: (
            ErrorCode.FAILED_PRECONDITION,
            f"the ssh host key of {url} is unknown or has changed",
            "verify the output of `ssh-keyscan -p PORT HOST`, and give it with --known-hosts-file",
        ),
    }.get(failure)


def _describe_failure(failure: Failure, detail: str, url: str) -> tuple[ErrorCode, str, str]:
    return {
        Failure.NOT_INSTALLED: (
            ErrorCode.FAILED_PRECONDITION,
            detail,
            "install restic 0.14 or later, or use dray's bundle",
        ),
        Failure.LOCKED: (
            ErrorCode.UNAVAILABLE,
            f"the repository at {url} is locked by {detail.partition(' by ')[2].split(' (')[0]}",
            "retry when that restic has finished; the lock of a killed one expires in 30 minutes",
        ),
        Failure.TARGET_FULL: (
            ErrorCode.RESOURCE_EXHAUSTED,
            f"the backup target {url} is full",
            "free some space there, or keep fewer backups",
        ),
        Failure.LOCAL_DISK_FULL: (
            ErrorCode.RESOURCE_EXHAUSTED,
            f"a disk of this node is full: {detail}",
            "free some space, then retry",
        ),
        Failure.DAMAGED: (
            ErrorCode.DATA_LOSS,
            f"the repository at {url} {DAMAGE_TEXT}: {detail}",
            "make a new backup, or restore another one",
        ),
        Failure.UNREADABLE: (
            ErrorCode.FAILED_PRECONDITION,
            f"the backup was discarded, because a file cannot be read: {detail}",
            "check the file and its disk, then retry",
        ),
    }.get(failure, (ErrorCode.FAILED_PRECONDITION, f"restic failed on {url}: {detail}", ""))
