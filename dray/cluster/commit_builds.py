"""Defines the files of a git commit, and the builds that its Compose files make of them. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dray.cluster.builds import BuildStep

DIRECTORY_MODE: Final = "040000"
LINK_MODE: Final = "120000"
SUBMODULE_MODE: Final = "160000"
LFS_POINTER_PREFIX: Final = b"version https://git-lfs.github.com/spec/"


@dataclass(frozen=True, slots=True)
class TreeEntry:
    """One line of `git ls-tree`. Bytes of `path` that are not UTF-8 are surrogates."""

    path: str
    mode: str
    blob_id: str = ""
    size_bytes: int = 0


@dataclass(frozen=True, slots=True)
class CommitBuild:
    """The build of one image, and all that its result depends on.

    Attributes:
        may_pull: The files allow the image to come from a registry instead.
        platforms: Those that the files ask for; empty: the nodes decide.
        is_refreshed: It or a base has a remote context, or asks for new base images or no cache.
        bases: The services that it builds on, directly or not.
        entries: The files that it reads.
        digest: Of its step and files, and of those of its bases. It depends on secrets.
        problem: Why it cannot be built; that matters only if it is not pulled.
    """

    step: BuildStep
    may_pull: bool = False
    platforms: tuple[str, ...] = ()
    is_refreshed: bool = False
    bases: tuple[str, ...] = ()
    entries: tuple[TreeEntry, ...] = ()
    digest: bytes = b""
    problem: str = ""
