"""Defines what the comparison needs to know about an application."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from http.client import HTTPException
from pathlib import Path
from typing import Final


class BadResponse(Exception):
    """The application responded, but not as a working one does."""


REQUEST_ERRORS: Final = (BadResponse, OSError, HTTPException)
"""What a driver raises while the application does not work. Anything else is a bug."""


class Driver(ABC):
    """Uses one installation of an application through its published ports, as its users do.

    A method makes one attempt, with a timeout; the caller retries. Calls come from one thread at a
    time, in the lab's network. A key consists of lowercase letters and digits, and is used once.
    """

    def __init__(self, address: str) -> None:
        self.address = address
        """The host to connect to. The caller changes it while that host is down."""

    def set_up(self) -> None:  # noqa: B027 - most applications need none
        """Complete the installation after the first start. A repeated call does no harm."""

    @abstractmethod
    def check(self) -> None:
        """Raise one of `REQUEST_ERRORS` unless a request that needs the data store succeeds."""

    @abstractmethod
    def write(self, key: str) -> None:
        """Store a record, with an upload if there are any. Returning acknowledges the write."""

    @abstractmethod
    def read(self, keys: Sequence[str]) -> set[str]:
        """Return those of the keys whose record and upload are both intact."""


class QueueDriver(Driver):
    """Also uses the application's background workers."""

    @abstractmethod
    def enqueue(self, key: str) -> None:
        """Queue a job."""

    @abstractmethod
    def is_done(self, key: str) -> bool:
        """Return whether a worker has completed the job."""


@dataclass(frozen=True, slots=True)
class Edit:
    """Replaces `old` in the original text of a project's file.

    `{n}` in `new` becomes a number that differs each time. The edits of one application must not
    overlap, since a release, a configuration edit and a bad release can apply together.
    """

    path: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Application:
    """A Compose project and its driver. No two applications publish the same port."""

    name: str
    """Also the name of the project and of its checkouts."""
    directory: Path
    """Has `compose.yaml` and the files that it mounts."""
    build_images: Callable[[], Sequence[Path]]
    """Returns archives for `docker load`, from the cache if possible."""
    create_driver: Callable[[str], Driver]
    good_release: Edit
    bad_releases: Sequence[Edit]
    """After each of these, the application does not work under Compose."""
    configuration_edit: Edit
    host_directory: str = ""
    """A mounted directory of the project, such as `uploads`, that each write changes."""
