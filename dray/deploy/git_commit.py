"""Asks git which commit a project's files come from, and limits what is stored about it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from dray.errors import InvalidRequest
from dray.model import GitCommit
from dray.utils.programs import OutputTooLarge, ProgramResult, run_program

SUBJECT_BYTES_MAX: Final = 200
# Makes `git log` print the id and the subject of one commit, whatever the user has configured.
LOG_OPTIONS: Final = (
    "-1",
    "--no-show-signature",
    "--encoding=UTF-8",
    "--format=%H %<(300,trunc)%s",
)
_LOG_BYTES_MAX: Final = 65_536
_TIMEOUT_S: Final = 2.0
_ID_PATTERN: Final = re.compile(r"[0-9a-f]{40}|[0-9a-f]{64}")
_ELLIPSIS: Final = "…"
# Git sets these for its hooks. They would name another repository than the directory's.
_LOCATION_VARIABLES: Final = ("GIT_DIR", "GIT_COMMON_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE")


def read_commit(directory: str, environment: Mapping[str, str]) -> GitCommit | None:
    """Return the checked-out commit, if git can name it and it contains the directory; blocks."""
    environment = {k: v for k, v in environment.items() if k not in _LOCATION_VARIABLES}

    def run_git(*arguments: str, output_bytes_max: int) -> ProgramResult:
        # Without locks, killing git at a limit leaves no `index.lock` behind.
        return run_program(
            ("git", "--no-optional-locks", *arguments),
            timeout_s=_TIMEOUT_S,
            output_bytes_max=output_bytes_max,
            env=environment,
            cwd=directory,
        )

    try:
        # `HEAD:./` fails in a directory that the commit lacks, such as an ignored one.
        log = run_git("log", *LOG_OPTIONS, "HEAD", "HEAD:./", "--", output_bytes_max=_LOG_BYTES_MAX)
    except OSError:  # git is missing or too slow, and a deployment does not need the commit
        return None
    commit_id, _, subject = log.text.partition(" ")
    if log.status or not _ID_PATTERN.fullmatch(commit_id):
        return None
    options = (
        "--porcelain",
        "--no-renames",
        "--untracked-files=normal",
        "--ignore-submodules=none",
    )
    try:
        status = run_git("status", *options, output_bytes_max=0)
    except OutputTooLarge:  # any output is a change
        return build_commit(commit_id, subject, has_changes=True)
    except OSError:  # the checkout is too large to compare in time
        return build_commit(commit_id, subject, has_changes=None)
    # Git only warns about a directory that it cannot read.
    is_clean = not status.status and not status.errors
    return build_commit(commit_id, subject, has_changes=False if is_clean else None)


def build_commit(commit_id: str, subject: str, *, has_changes: bool | None) -> GitCommit:
    """Return a commit whose subject is one short line of printable characters.

    Raises:
        InvalidRequest: The id is not a full one.
    """
    if not _ID_PATTERN.fullmatch(commit_id):
        raise InvalidRequest(
            "the id of a git commit has 40 or 64 lower-case hexadecimal digits",
            context={"field": "commit.id"},
        )
    line = " ".join(subject.split())[: SUBJECT_BYTES_MAX + 1]
    line = "".join(character if character.isprintable() else "?" for character in line)
    if len(encoded := line.encode()) > SUBJECT_BYTES_MAX:
        kept = encoded[: SUBJECT_BYTES_MAX - len(_ELLIPSIS.encode())]
        line = kept.decode(errors="ignore") + _ELLIPSIS
    return GitCommit(commit_id, line, has_changes)
