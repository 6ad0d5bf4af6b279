"""Replaces Compose's stopped containers by files of the node, and creates them again for an undo.

A stopped container holds its volumes, and a prune deletes it. Each has a directory, which counts
once `container.json` is in it, and until `ID.successor` beside it names the new container. So every
step can be repeated after an interruption.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shutil
import stat
import tarfile
from collections.abc import Collection, Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from datetime import datetime
from pathlib import Path
from typing import Final

from dray.cluster.anonymous_volumes import parse_anonymous_key
from dray.cluster.compose_names import format_displaced_name
from dray.daemon.failures import log_failure
from dray.errors import DrayError, FailedPrecondition
from dray.names import GUEST_DRIVER
from dray.node.agent.core.compose_names import choose_other_name
from dray.node.daemon.container_names import give_name
from dray.node.daemon.node import Node
from dray.node.features.takeovers import archives, recreation
from dray.node.runtime.docker.client import EngineApiError
from dray.node.runtime.docker.compose import ComposeEngine
from dray.node.runtime.docker.core.answers import EngineJson
from dray.node.runtime.docker.core.setups import LABEL_COMPOSE_PROJECT
from dray.node.runtime.docker.storage import KEEPER_NAME_PREFIX
from dray.node.runtime.failures import EngineFailed
from dray.node.runtime.interface import HELPER_VOLUME_PATH, VolumeRequest
from dray.node.volumes.pool.btrfs import sync_directory
from dray.utils import strict_path
from dray.utils.atomic_files import write_file
from dray.views import ComposeContainer

IMPORTS_DIRECTORY: Final = "imports"  # in the node's data directory
_RECORD_FILE: Final = "container.json"
_LAYER_FILE: Final = "layer.tar"
_LABEL_ANONYMOUS: Final = ("com.docker.volume.anonymous", "")


@dataclass(frozen=True, slots=True)
class SavedContainer:
    """What creates a container again. It has secrets.

    Attributes:
        details: The engine's description of the container.
        image_id: Its image; if the engine had lost that, the one that had its tag.
        image_digests: The references by which that image can be pulled.
        networks: The engine's descriptions of its networks.
        covered_paths: See `recreation.list_covered_paths`.
        copied_volumes: Its anonymous volumes that no task continues, and any prune would delete;
            each with the owner, group and mode of its directory, which no archive restores.
    """

    details: EngineJson
    image_id: str
    image_digests: list[str]
    networks: list[EngineJson]
    covered_paths: list[str]
    copied_volumes: dict[str, tuple[int, int, int]]


class SavedContainers:
    """The containers of one takeover."""

    def __init__(
        self,
        node: Node,
        engine: ComposeEngine,
        project: str,
        containers: Sequence[ComposeContainer],
    ) -> None:
        self._node, self._engine = node, engine
        self._project, self._containers = project, containers
        self._directory = node.settings.data_dir / IMPORTS_DIRECTORY / project

    async def save(self) -> None:
        """Save and remove the containers, and then their networks; one that runs again stays."""
        adopted = {name for container in self._containers for name, _ in container.adopted_volumes}
        stopped = []
        for container in self._containers:
            details = await self._engine.inspect(container.container_id)
            if details is not None and not details["State"].get("Running"):
                stopped.append(container)
                with _explain_failure(f"cannot save {container.name}"):
                    await self._save(details, adopted)
                    await self._keep_left_volumes(details, adopted)
        for container in stopped:  # only now, because a removal changes the links of others
            with _explain_failure(f"cannot remove {container.name}"):
                await self._engine.remove(container.container_id)
        await self._remove_networks()

    async def check_restorable(self) -> None:
        """Refuse if a needed container would not start as it was, on the current data."""
        for container, saved in await self._list_removed():
            if _is_needed(container) and (obstacle := await self._find_obstacle(container, saved)):
                raise FailedPrecondition(f"{container.name} cannot be created again: {obstacle}")

    async def restore(self) -> tuple[list[ComposeContainer], list[str]]:
        """Create the removed containers; return all with their current ids, and the problems."""
        successors, problems = await asyncio.to_thread(self._read_successors), []
        for container in self._containers:
            successors[format_displaced_name(container.name, container.container_id)] = (
                container.name
            )
        for container, saved in await self._list_removed():
            try:
                with _explain_failure(f"{container.name} cannot be created again"):
                    if obstacle := await self._find_obstacle(container, saved):
                        raise FailedPrecondition(obstacle)
                    key = await self._restore(container, saved, successors)
                    successors[container.container_id] = key
            except FailedPrecondition as error:
                kept = str(self._directory / container.container_id)
                self._node.log.warning("container not restored", error=error.message, kept=kept)
                if _is_needed(container):
                    problems.append(error.message)
        current = [
            replace(c, container_id=successors.get(c.container_id, c.container_id))
            for c in self._containers
        ]
        return current, problems

    async def discard(self) -> None:
        """Delete what was saved of the project, also by earlier imports."""
        with _explain_failure(f"cannot delete {self._directory}"):
            await asyncio.to_thread(_remove_tree, self._directory)

    async def _save(self, details: EngineJson, adopted: Collection[str]) -> None:
        engine, runtime, key = self._engine, self._node.runtime, details["Id"]
        directory = self._directory / key
        earlier = await asyncio.to_thread(_read_record, directory)
        if earlier and earlier.details["State"] == details["State"]:
            return
        await asyncio.to_thread(_make_empty_directory, directory)
        try:
            changed = frozenset(await runtime.list_changed_paths(key))
            async with engine.export(key) as chunks:
                layer = directory / _LAYER_FILE
                links = await archives.store_archive(chunks, layer, changed.__contains__)
            left = (n for n in recreation.list_anonymous_volumes(details) if n not in adopted)
            copied = {name: await self._copy_volume(name, directory) for name in left}
        except DrayError, OSError, tarfile.TarError:
            await asyncio.to_thread(_remove_tree, directory)  # it may have filled the disk
            raise
        image = await engine.inspect_image(details["Image"])
        image = image or await engine.inspect_image(details["Config"]["Image"]) or {}
        networks = [await engine.inspect_network(n) for n in recreation.list_networks(details)]
        saved = SavedContainer(
            details,
            image.get("Id", details["Image"]),
            image.get("RepoDigests") or [],
            list(filter(None, networks)),
            recreation.list_covered_paths(details, links),
            copied,
        )
        await asyncio.to_thread(_write_record, directory, saved)

    async def _copy_volume(self, name: str, directory: Path) -> tuple[int, int, int]:
        runtime = self._node.runtime
        async with (
            runtime.open_volume(name) as helper,
            runtime.read_archive(helper, f"{HELPER_VOLUME_PATH}/.") as chunks,
        ):
            await archives.store_archive(chunks, directory / f"{name}.tar", bool)
        path = await runtime.find_volume_directory(name)
        status = await asyncio.to_thread(os.stat, path or directory)  # empty: of another driver
        return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)

    async def _keep_left_volumes(self, details: EngineJson, adopted: Collection[str]) -> None:
        """Keep a prune from deleting the named volumes of a service that was not imported."""
        left = recreation.list_volumes(details).keys() - adopted
        left -= set(recreation.list_anonymous_volumes(details))
        own_ids = {other.container_id for other in self._containers}
        for entry in await self._engine.list_containers() if left else ():
            if entry["Id"] not in own_ids:  # such as a task with an external volume
                left -= recreation.list_volumes(entry).keys()
        if left:
            await self._node.runtime.keep_mounted_volumes(details["Id"], self._node.cluster_id)

    async def _remove_networks(self) -> None:
        """Remove the unused networks of imported projects; one may have waited for this project."""
        entries = await self._engine.list_containers()
        used = {name for entry in entries for name in recreation.list_networks(entry)}
        for _, saved in await self._list_removed():
            for network in (network for network in saved.networks if network["Name"] not in used):
                if await asyncio.to_thread(self._is_saved, _get_owner(network)):
                    with contextlib.suppress(EngineApiError):  # a container has just joined it
                        await self._engine.remove_network(network["Id"])

    def _is_saved(self, project: str) -> bool:
        paths = strict_path.glob(self._directory.parent, f"*/*/{_RECORD_FILE}")
        return any(path.parent.parent.name == project for path in paths)

    async def _list_removed(self) -> list[tuple[ComposeContainer, SavedContainer]]:
        """Return the containers that exist only as files, each after those that it may refer to."""
        successors, removed = await asyncio.to_thread(self._read_successors), []
        for container in self._containers:
            key = container.container_id
            if key not in successors and await self._engine.inspect(key) is None:
                with _explain_failure(f"cannot read what was saved of {container.name}"):
                    saved = await asyncio.to_thread(_read_record, self._directory / key)
                removed += [(container, saved)] if saved else []
        return sorted(removed, key=lambda item: datetime.fromisoformat(item[1].details["Created"]))

    def _read_successors(self) -> dict[str, str]:
        paths = strict_path.glob(self._directory, "*.successor")
        return {path.stem: path.read_text() for path in paths}

    async def _find_obstacle(self, container: ComposeContainer, saved: SavedContainer) -> str:
        """Return why a container cannot be created as it was; the engine would add empty mounts."""
        for name in recreation.list_volumes(saved.details).keys() - saved.copied_volumes:
            if not await self._node.runtime.volume_exists(name):
                return f"its volume {name} was deleted"
        for mount in saved.details.get("Mounts") or ():
            is_bind, source = mount.get("Type") == "bind", mount.get("Source")
            if is_bind and not await asyncio.to_thread(strict_path.exists, source):
                return f"{source} no longer exists"
        if await self._engine.inspect_image(saved.image_id) is None:
            text = f"its image {saved.details['Config']['Image']} was deleted"
            pull = next((f"; run `docker pull {name}` there" for name in saved.image_digests), "")
            return text + pull
        holder = await self._engine.inspect(container.name)
        is_taken = holder is not None and holder["Name"].lstrip("/") == container.name
        if holder and is_taken and not choose_other_name(holder, self._project):
            return "another container has its name"
        return ""

    async def _restore(
        self, container: ComposeContainer, saved: SavedContainer, successors: dict[str, str]
    ) -> str:
        """Create a container with its files, and return its id."""
        engine, directory = self._engine, self._directory / container.container_id
        name = format_displaced_name(container.name, container.container_id)
        await engine.remove(name)  # of an interrupted attempt
        for network in saved.networks:
            await self._restore_network(network)
        for volume, access in saved.copied_volumes.items():
            await self._restore_volume(volume, directory, *access)
        image = await self._restore_tag(saved)
        body, endpoints = recreation.build_container_request(saved.details, image, successors)
        key = await engine.create(name, body)
        for network_name, endpoint in endpoints.items():
            await engine.connect(key, network_name, endpoint)
        if not saved.details["HostConfig"].get("ReadonlyRootfs"):
            await archives.filter_archive(
                directory / _LAYER_FILE,
                files := directory / "uncovered.tar",
                lambda path: not recreation.is_covered(path, saved.covered_paths),
            )
            await engine.unpack(key, archives.read_archive(files))
        for volume in recreation.list_volumes(saved.details):  # the container protects them now
            await engine.remove(KEEPER_NAME_PREFIX + volume)
        await asyncio.to_thread(write_file, directory.with_suffix(".successor"), key.encode())
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
        await give_name(engine, key, container.name, self._project)  # others may link to it
        return key

    async def _restore_tag(self, saved: SavedContainer) -> str:
        """Return the name of a container's image; a prune may have left only dray's tag."""
        tag: str = saved.details["Config"]["Image"]
        image = await self._engine.inspect_image(tag)
        if image is None and "@" not in tag:
            await self._node.runtime.tag_image(saved.image_id, tag)
            return tag
        return tag if image and image["Id"] == saved.image_id else saved.image_id

    async def _restore_network(self, network: EngineJson) -> None:
        """Create a network, also in place of the one that the node has made for the project."""
        engine, name, guests = self._engine, network["Name"], list[str]()
        if existing := await engine.inspect_network(name):
            if existing.get("Driver") != GUEST_DRIVER or _get_owner(network) != self._project:
                return
            entries = await engine.list_containers()
            guests = [entry["Id"] for entry in entries if name in recreation.list_networks(entry)]
            for guest in guests:
                await engine.disconnect(guest, name)
            with contextlib.suppress(EngineApiError):  # the node may have been faster
                await engine.remove_network(existing["Id"])
        try:
            await engine.create_network(recreation.build_network_request(network, has_subnets=True))
        except EngineApiError:  # another network has its subnet now
            await engine.create_network(
                recreation.build_network_request(network, has_subnets=False)
            )
        for guest in guests:
            with log_failure(self._node.log, "container not connected", EngineApiError):
                await engine.connect(guest, name, {})

    async def _restore_volume(
        self, name: str, directory: Path, uid: int, gid: int, mode: int
    ) -> None:
        runtime, marker = self._node.runtime, directory / f"{name}.restoring"
        was_interrupted = await asyncio.to_thread(strict_path.exists, marker)
        if await runtime.volume_exists(name) and not was_interrupted:
            return
        await asyncio.to_thread(write_file, marker, b"")
        if refused := await runtime.ensure_volume(VolumeRequest(name, labels=(_LABEL_ANONYMOUS,))):
            raise FailedPrecondition(refused.message)
        async with runtime.open_volume(name) as helper:
            chunks = archives.read_archive(directory / f"{name}.tar")
            await runtime.write_archive(helper, HELPER_VOLUME_PATH, chunks)
        path = await runtime.find_volume_directory(name)
        await asyncio.to_thread(os.chown, path, uid, gid)
        await asyncio.to_thread(os.chmod, path, mode)
        await asyncio.to_thread(marker.unlink)


@contextlib.contextmanager
def _explain_failure(title: str) -> Iterator[None]:
    """Turn the failures that an immediate retry would meet again into a refusal."""
    try:
        yield
    except (OSError, ValueError, tarfile.TarError) as error:
        raise FailedPrecondition(f"{title}: {str(error) or 'it takes too long'}") from error
    except DrayError as error:
        if error.retryable and not isinstance(error, EngineFailed):
            raise
        raise FailedPrecondition(f"{title}: {error.message}") from error


def _is_needed(container: ComposeContainer) -> bool:
    """Return whether an undo needs a container; Compose creates the others with all their data."""
    keys = (key for _, key in container.adopted_volumes)
    return container.is_running or any(map(parse_anonymous_key, keys))


def _get_owner(network: EngineJson) -> str:
    """Return the project for which Compose has created a network; empty: it has not."""
    labels = {} if network.get("Driver") == GUEST_DRIVER else network.get("Labels") or {}
    return str(labels.get(LABEL_COMPOSE_PROJECT, ""))


def _read_record(directory: Path) -> SavedContainer | None:
    try:
        return SavedContainer(**json.loads((directory / _RECORD_FILE).read_bytes()))
    except FileNotFoundError:
        return None


def _write_record(directory: Path, saved: SavedContainer) -> None:
    write_file(directory / _RECORD_FILE, json.dumps(asdict(saved)).encode())
    for parent in directory.parents[:3]:  # these may be new too
        sync_directory(parent)


def _make_empty_directory(directory: Path) -> None:
    (directory / _RECORD_FILE).unlink(missing_ok=True)  # first, so that no part of it counts
    _remove_tree(directory)
    directory.parents[1].mkdir(0o700, exist_ok=True)
    directory.mkdir(parents=True)


def _remove_tree(directory: Path) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.rmtree(directory)
