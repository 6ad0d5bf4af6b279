"""Reads the remotes of a git checkout, and spells each repository alike for SSH and HTTPS.

It reads git's files itself: a server or a CI image may lack `git`, and an import reads a node's.
"""

from __future__ import annotations

import contextlib
import posixpath
import re
from collections.abc import Sequence
from pathlib import PurePosixPath
from typing import Final

from dray.compose import FileSystem
from dray.errors import DrayError

_REMOTES_MAX: Final = 4
_FILE_BYTES_MAX: Final = 1_000_000
_REMOTE_SECTION_PATTERN: Final = re.compile(r'\[\s*remote\s+"(.*)"\s*\]', re.IGNORECASE)
_URL_LINE_PATTERN: Final = re.compile(r'url\s*=\s*(?:"(.*)"|([^#;]*))', re.IGNORECASE)
# Where hosting services spell one repository differently for the two protocols.
_HOST_PREFIX_PATTERN: Final = re.compile(r"^(?:ssh|altssh|www)\.(?=.+\.)")
_PATH_EXTRAS_PATTERN: Final = re.compile(r"^(?:v3|scm)/|(?<=/)_git/|/?\.git$")


def find_checkout(directory: str, files: FileSystem) -> str:
    """Return the top of the git checkout that has a directory; empty: there is none."""
    ancestors = (PurePosixPath(directory), *PurePosixPath(directory).parents)
    with contextlib.suppress(DrayError):  # another user's directory: the checkout stays unknown
        return next((str(path) for path in ancestors if files.exists(str(path / ".git"))), "")
    return ""


def read_remotes(root: str, files: FileSystem) -> tuple[str, ...]:
    """Return a checkout's remotes as HOST/PATH, with `origin` first; empty: they are unknown."""
    directory = posixpath.join(root, ".git")
    if (link := _read_text(files, directory)).startswith("gitdir:"):  # a worktree or a submodule
        directory = posixpath.join(root, link.removeprefix("gitdir:").strip())
        common = _read_text(files, posixpath.join(directory, "commondir")).strip()
        directory = posixpath.normpath(posixpath.join(directory, common))
    urls = _parse_remote_urls(_read_text(files, posixpath.join(directory, "config")))
    remotes = (normalize_remote(urls[name]) for name in sorted(urls, key="origin".__ne__))
    return tuple(dict.fromkeys(filter(None, remotes)))[:_REMOTES_MAX]


def _read_text(files: FileSystem, path: str) -> str:
    try:
        return (files.read(path, _FILE_BYTES_MAX) or b"").decode(errors="replace")
    except DrayError:  # a directory, or another user's file: the remotes stay unknown
        return ""


def _parse_remote_urls(config: str) -> dict[str, str]:
    """Return the URL from which each remote fetches, by its name."""
    urls: dict[str, str] = {}
    name = ""
    for line in map(str.strip, config.splitlines()):
        if line.startswith("["):
            section = _REMOTE_SECTION_PATTERN.match(line)
            name = section[1] if section else ""
        elif name and (url := _URL_LINE_PATTERN.match(line)):
            urls.setdefault(name, (url[1] or url[2] or "").strip())
    return urls


def normalize_remote(url: str) -> str:
    """Return HOST/PATH without credentials, protocol and port; a local path has no host."""
    if url.startswith("ext::"):  # a command, whose arguments may be secret
        return ""
    # The credentials go first, because a password may contain any delimiter.
    address = re.split(r"[?#]", url.rpartition("@")[2].rpartition("://")[2])[0].lower()
    form = r"(\[.*?\]|[^/:]*)(?::\d*)?(.*)" if "://" in url else r"(?:(\[.*?\]|[^/:]+):)?(.*)"
    parts = re.match(form, address)
    assert parts is not None, "both forms match any text"
    host = _HOST_PREFIX_PATTERN.sub("", parts[1] or "")
    path = _PATH_EXTRAS_PATTERN.sub("", parts[2].strip("/").removeprefix("~/"))
    return f"{host}/{path}" if path else ""


def are_same_repository(old: Sequence[str], new: Sequence[str]) -> bool:
    """Return whether two checkouts are clones of one repository, or one is of the other's fork.

    A shared `upstream` is not enough: unrelated projects are often forked from one template.
    """
    pairs = (*((old[0], remote) for remote in new), *((new[0], remote) for remote in old))
    return any(_is_same_remote(one, other) or _is_same_remote(other, one) for one, other in pairs)


def _is_same_remote(remote: str, other: str) -> bool:
    (host, _, path), (other_host, _, other_path) = remote.partition("/"), other.partition("/")
    # An alias of `~/.ssh/config`, such as `work` or `github.com-work`, may stand for any host.
    is_alias = "." not in host or host.startswith(f"{other_host}-")
    return path == other_path and (host == other_host or is_alias)
