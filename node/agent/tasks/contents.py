"""Writes the config and secret files of tasks, and fetches registry credentials.

Configs are in the data directory and secrets in the run directory, which is on tmpfs; both have one
root-only directory per task. Content is fetched from the leader when a task needs it and has no
file for it, and is checked against its digest.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol, TypeAlias

from dray.cluster.directories import is_public
from dray.convert import CONTENT_BYTES_MAX
from dray.errors import DrayError, PeerMisbehaved, Unavailable
from dray.images import registry_of
from dray.model import ContentKind, ContentRef, ProjectParts, StringMap
from dray.names import TaskId
from dray.node.agent.core.container_request import ContentFileRequest
from dray.node.runtime.core.images import parse_credentials
from dray.node.runtime.interface import RefusalKind, Refused, RegistryCredentials
from dray.node.system.files import make_directory
from dray.templates.swarm import TemplateProblem, called_file_functions

TemplateRenderer: TypeAlias = Callable[
    [bytes, Mapping[str, bytes], Mapping[str, bytes]], bytes | TemplateProblem
]
"""Fills in a template for one task, from the secrets and the configs that it names, by key."""


@dataclass(frozen=True, slots=True)
class Content:
    """The content of a config, a secret or a login; `repr` does not show it.

    Attributes:
        salt: Salt of its digest; empty for configs.
    """

    content: bytes
    salt: bytes = b""

    def __repr__(self) -> str:
        """Return its size without the bytes."""
        return f"Content(<{len(self.content)} bytes>)"


class ContentSource(Protocol):
    """Fetches content from the leader."""

    async def fetch(self, project: str, ref: ContentRef) -> Content:
        """Return the content that a reference names.

        Raises:
            Unavailable: There is no leader at the moment.
            DrayError: The leader refused.
        """
        ...


class ContentFileStore:
    """The files of the node's tasks."""

    def __init__(
        self,
        source: ContentSource,
        data_dir: Path,
        run_dir: Path,
        fetch_userns_offset: Callable[[], Awaitable[tuple[int, int]]] | None = None,
    ) -> None:
        """Set the directories; nothing is written yet.

        Args:
            source: Fetches content.
            data_dir: For configs; on disk.
            run_dir: For secrets; on tmpfs.
            fetch_userns_offset: Returns the user and group that are root in containers.
        """
        self._source = source
        self._fetch_userns_offset = fetch_userns_offset
        self._directory_by_kind = {
            ContentKind.CONFIG: data_dir / "configs",
            ContentKind.SECRET: run_dir / "secrets",
        }

    async def write_task_files(
        self,
        task_id: TaskId,
        project: str,
        requests: Sequence[ContentFileRequest],
        fill: TemplateRenderer,
    ) -> tuple[tuple[str, str], ...] | Refused:
        """Write the files of a task; return (path on the node, path in the container) of each.

        Args:
            requests: All configs and secrets that it mounts.
            fill: Fills in those that are templates.

        Raises:
            Unavailable: There is no leader to fetch from.
        """
        bindings = []
        for number, request in enumerate(requests):
            paths = {
                kind: self._directory_by_kind[kind] / task_id / f"{number}"
                for kind in self._directory_by_kind
            }
            path = await asyncio.to_thread(_find_current_file, paths.values(), request)
            if path is None:
                content = await self._render_content(project, request, requests, fill)
                if isinstance(content, Refused):
                    return content
                kind, data = content
                path = paths[kind]
                offset = await self._find_owner_offset(request)
                refused = await asyncio.to_thread(_write_content_file, path, data, request, offset)
                if refused is not None:
                    return refused
            bindings.append((str(path), request.mount.target))
        return tuple(bindings)

    async def _find_owner_offset(self, request: ContentFileRequest) -> tuple[int, int]:
        if not self._fetch_userns_offset or request.has_host_users or is_public(request.mount.mode):
            return 0, 0
        return await self._fetch_userns_offset()

    async def _render_content(
        self,
        project: str,
        request: ContentFileRequest,
        requests: Sequence[ContentFileRequest],
        fill: TemplateRenderer,
    ) -> tuple[ContentKind, bytes] | Refused:
        """Return a file's kind and content; a template that uses a secret becomes a secret."""
        ref = request.content
        content = await self._fetch_and_verify(project, ref)
        if isinstance(content, Refused):
            return content
        if not ref.template_driver:
            return ref.kind, content
        functions = await asyncio.to_thread(called_file_functions, content)
        contents_by_kind: dict[ContentKind, dict[str, bytes]] = {
            kind: {} for kind in self._directory_by_kind
        }
        for other in requests:
            if other.content.kind.name.lower() in functions:
                fetched = await self._fetch_and_verify(project, other.content)
                if isinstance(fetched, Refused):
                    return fetched
                contents_by_kind[other.content.kind][other.content.key] = fetched
        filled = await asyncio.to_thread(
            fill,
            content,
            contents_by_kind[ContentKind.SECRET],
            contents_by_kind[ContentKind.CONFIG],
        )
        kind = ContentKind.SECRET if "secret" in functions else ref.kind
        if isinstance(filled, TemplateProblem):
            text = f"the {ref.kind.name.lower()} {ref.key} is a template that cannot be rendered"
            # The cause could reveal a secret.
            text += " for this task" if kind is ContentKind.SECRET else f": {filled}"
            return Refused(RefusalKind.INVALID, text)
        return kind, filled

    async def _fetch_and_verify(self, project: str, ref: ContentRef) -> bytes | Refused:
        what = f"{ref.kind.name.lower()} {ref.key}"
        try:
            fetched = await self._source.fetch(project, ref)
        except DrayError as error:
            if error.retryable:
                raise Unavailable(
                    f"the {what} cannot be fetched at the moment: {error.message}"
                ) from error
            return Refused(RefusalKind.MOUNT_MISSING, f"the {what} was refused: {error}")
        is_too_long = len(fetched.content) > CONTENT_BYTES_MAX
        if is_too_long or hashlib.sha256(fetched.salt + fetched.content).digest() != ref.digest:
            raise PeerMisbehaved(f"the content of {what} does not match its digest", retryable=True)
        return fetched.content

    async def fetch_registry_credentials(
        self, image: str, parts: ProjectParts
    ) -> RegistryCredentials | Refused | None:
        """Return the credentials for an image's registry; None: there are none.

        Raises:
            Unavailable: There is no leader to fetch from.
        """
        registry = registry_of(image)
        for ref in parts.contents:
            if ref.kind is ContentKind.REGISTRY_AUTH and ref.key == registry:
                fetched = await self._fetch_and_verify(parts.project, ref)
                return (
                    fetched
                    if isinstance(fetched, Refused)
                    else parse_credentials(fetched, registry)
                )
        return None

    @contextlib.asynccontextmanager
    async def fill_erased_secrets(self, mount_sources: StringMap) -> AsyncIterator[list[str]]:
        """Put empty files in place of a stopped container's missing secrets; give their targets.

        A reboot erases them, and Docker reads no file of a container that it cannot mount.
        """
        root = self._directory_by_kind[ContentKind.SECRET]
        paths = {t: Path(source) for t, source in mount_sources if root in Path(source).parents}
        erased = {t: path for t, path in paths.items() if await asyncio.to_thread(_fill, path)}
        try:
            yield list(erased)
        finally:
            await asyncio.to_thread(_remove_fillers, erased.values())

    async def replace_with_fillers(self, mount_sources: StringMap) -> None:
        """Put empty files in place of the removed configs and secrets of a replaced container."""
        for path in self._select_own_paths(mount_sources):
            await asyncio.to_thread(_fill, path)

    async def remove_fillers(self, mount_sources: StringMap) -> None:
        """Undo `replace_with_fillers`."""
        for path in self._select_own_paths(mount_sources):
            await asyncio.to_thread(_remove_fillers, [path])
            with contextlib.suppress(OSError):  # it has other files
                await asyncio.to_thread(path.parent.rmdir)

    def _select_own_paths(self, mount_sources: StringMap) -> list[Path]:
        roots = set(self._directory_by_kind.values())
        return [Path(path) for _, path in mount_sources if not roots.isdisjoint(Path(path).parents)]

    async def read_secret_files(self, task_id: TaskId) -> list[str]:
        """Return the contents of the secrets that were written for a task."""
        directory = self._directory_by_kind[ContentKind.SECRET] / task_id
        return await asyncio.to_thread(_read_secret_files, directory)

    async def read_all_secret_files(self) -> dict[TaskId, list[str]]:
        """Return the contents of the secrets of each task that has any."""
        root = self._directory_by_kind[ContentKind.SECRET]
        return await asyncio.to_thread(
            lambda: {TaskId(path.name): _read_secret_files(path) for path in root.glob("*")}
        )

    async def remove_task_files(self, task_id: TaskId) -> None:
        """Remove the files of a task."""
        for directory in self._directory_by_kind.values():
            await asyncio.to_thread(shutil.rmtree, directory / task_id, ignore_errors=True)

    async def prune_other_tasks(self, task_ids: frozenset[TaskId]) -> None:
        """Remove the files of all other tasks."""
        await asyncio.to_thread(self._prune_other_tasks, task_ids)

    def _prune_other_tasks(self, task_ids: frozenset[TaskId]) -> None:
        for directory in self._directory_by_kind.values():
            with contextlib.suppress(FileNotFoundError):
                for name in os.listdir(directory):
                    if name not in task_ids:
                        shutil.rmtree(directory / name, ignore_errors=True)


def is_written_secret(path: Path, run_dir: Path) -> bool:
    """Return whether a mount's source is a task's secret, and has its content; blocks."""
    return run_dir in path.parents and _digest_path(path).exists()


def shift_owner(owner: tuple[int, int], offset: tuple[int, int]) -> tuple[int, int]:
    """Return the host's ids under `userns-remap`; a file of the server may have such already."""
    uid, gid = (n + root if n < root else n for n, root in zip(owner, offset, strict=True))
    return uid, gid


def _read_secret_files(directory: Path) -> list[str]:
    with contextlib.suppress(OSError):  # the task is being removed
        paths = (path for path in directory.iterdir() if path.name.isdigit())
        return [path.read_bytes().decode(errors="replace") for path in paths]
    return []


def _digest_path(path: Path) -> Path:
    return path.with_name(f"{path.name}.digest")


def _fill(path: Path) -> bool:
    """Create an empty file unless the content is there. Without a digest, no start accepts it."""
    if _digest_path(path).exists():
        return False
    with contextlib.suppress(OSError):  # the engine then reports the missing mount
        make_directory(path.parent)
        path.touch(0o600)
    return True


def _remove_fillers(paths: Iterable[Path]) -> None:
    for path in paths:
        with contextlib.suppress(OSError):  # the task is being removed
            if not _digest_path(path).exists() and not path.stat().st_size:
                path.unlink()


def _find_current_file(paths: Iterable[Path], request: ContentFileRequest) -> Path | None:
    """Return where the file exists with this content, or None."""
    for path in paths:
        with contextlib.suppress(OSError):  # an unreadable file is written again
            if path.exists() and _digest_path(path).read_bytes() == request.content.digest:
                return path
    return None


def _write_content_file(
    path: Path, content: bytes, request: ContentFileRequest, offset: tuple[int, int]
) -> Refused | None:
    """Write a file with its owner and mode, then its digest beside it, which marks it complete."""
    mount = request.mount
    try:
        owner = (int(mount.uid or "0"), int(mount.gid or "0"))
    except ValueError:
        what = f"{request.content.kind.name.lower()} {mount.source}"
        return Refused(
            RefusalKind.INVALID,
            f"the {what} has the owner {mount.uid}:{mount.gid}: uid and gid must be numbers",
        )
    try:
        make_directory(path.parent)
        _digest_path(path).unlink(missing_ok=True)
        path.unlink(missing_ok=True)
        descriptor = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_EXCL | os.O_CLOEXEC, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            os.fchown(descriptor, *shift_owner(owner, offset))
            os.fchmod(descriptor, mount.mode)
        _digest_path(path).write_bytes(request.content.digest)
    except OSError as error:
        raise Unavailable(f"cannot write {path}: {error.strerror}") from error
    return None
