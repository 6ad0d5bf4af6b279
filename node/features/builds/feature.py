"""Serves the leader's builds one at a time, and removes what they leave."""

from __future__ import annotations

import asyncio
import secrets
import shutil
from pathlib import Path
from typing import Final

from dray.cluster.builds import BuildOrder, BuildReport
from dray.daemon.failures import log_failure
from dray.errors import DeadlineExceeded, DrayError, InvalidRequest, Unavailable
from dray.node.daemon.node import Feature, Node
from dray.node.session.relays import Relay
from dray.units import format_duration
from dray.utils import strict_path
from dray.utils.concurrency import run_both
lazy from dray.node.features.builds.builder import Builder, remove_temporary_tag
lazy from dray.node.features.builds.cgroups import BuildCgroups
lazy from dray.node.features.builds.docker_command import find_docker_command
lazy from dray.node.features.builds.files import unpack_commit
lazy from dray.node.features.builds.limits import limit_build

_DIRECTORY: Final = "builds"  # in the data directory for files, in the run directory for logins


def declare_builds(node: Node) -> Feature:
    """Return what the feature contributes to the daemon."""
    queue = BuildQueue(node)
    return Feature(
        loops={"build cache": queue.trim_cache},
        relays={"build": lambda _, relay, order: queue.serve(relay, order)},
        relay_clean_ups=(queue.remove_leftovers,),
    )


class BuildQueue:
    """The builds that the leader has asked of this node."""

    def __init__(self, node: Node) -> None:
        self._node, self._settings = node, node.settings
        self._parents = (node.settings.data_dir / _DIRECTORY, node.settings.run_dir / _DIRECTORY)
        self._turn = asyncio.Lock()
        self._has_built = asyncio.Event()
        self._has_filled_disk = False
        self._names: set[str] = set()  # of the directories in use

    async def serve(self, relay: Relay, order: BuildOrder) -> None:
        """Receive a commit's files and build its images, until the leader ends the relay."""
        name = secrets.token_hex(8)
        directories = [parent / name for parent in self._parents]
        self._names.add(name)
        try:
            files, config = await asyncio.to_thread(_make_directories, directories)
            await self._build(relay, order, files, config)
        except OSError as error:
            raise Unavailable(f"{self._settings.name} cannot build: {error}") from error
        except ValueError as error:  # such as a NUL in an argument
            raise InvalidRequest(f"cannot pass the build to Docker: {error}") from error
        finally:
            await asyncio.to_thread(_remove_directories, directories)
            self._names.remove(name)

    async def _build(self, relay: Relay, order: BuildOrder, files: Path, config: Path) -> None:
        node, settings = self._node, self._settings

        async def run_in_turn() -> None:
            if self._turn.locked():
                await relay.send(BuildReport(f"waiting for another build on {settings.name}\n"))
            async with self._turn:
                try:
                    async with asyncio.timeout(settings.build_timeout_s):
                        await limit_build(
                            settings, engine, node.clock, builder.run, self._note_full_disk
                        )
                finally:
                    await self._remove_tag()
                    self._has_built.set()

        engine = await node.runtime.info()
        try:
            # The files come first: a relay with unread input would not notice its end.
            async with asyncio.timeout(settings.build_timeout_s):
                docker, _ = await run_both(
                    find_docker_command(settings, engine, config),
                    unpack_commit(relay.receive_archive(), files),
                )
            builder = Builder(node.runtime, docker, order, files, relay.send)
            await relay.run_until_closed(run_in_turn())
        except TimeoutError:
            raise DeadlineExceeded(
                f"the build has not finished within {format_duration(settings.build_timeout_s)}",
                hint=f"to allow more, raise the setting build_timeout_s of {settings.name}",
            ) from None

    def _note_full_disk(self) -> None:
        self._has_filled_disk = True

    async def _remove_tag(self) -> None:
        with log_failure(self._node.log, "tag of a build not removed", DrayError):
            await remove_temporary_tag(self._node.runtime)

    async def trim_cache(self) -> None:
        """Remove the least recently used layers after each build, until cancelled."""
        while True:
            await self._has_built.wait()
            self._has_built.clear()
            kept_bytes = 0 if self._has_filled_disk else self._settings.build_cache_size
            self._has_filled_disk = False
            with log_failure(self._node.log, "build cache not trimmed", DrayError):
                await self._node.runtime.remove_build_cache(kept_bytes=kept_bytes)

    async def remove_leftovers(self) -> None:
        """Remove the files, processes and tag of a build that a crash has interrupted."""
        with log_failure(self._node.log, "leftovers of a build not removed", OSError):
            async with self._turn:
                found = await asyncio.to_thread(_list_directories, self._parents)
                if leftovers := [path for path in found if path.name not in self._names]:
                    groups = await asyncio.to_thread(BuildCgroups)
                    await groups.release(self._node.clock)
                    await self._remove_tag()
                    await asyncio.to_thread(_remove_directories, leftovers)
                    self._has_built.set()


def _make_directories(directories: list[Path]) -> list[Path]:
    for directory in directories:
        directory.mkdir(mode=0o700, parents=True)
    return [directory.resolve() for directory in directories]


def _list_directories(parents: tuple[Path, ...]) -> list[Path]:
    return [path for parent in parents for path in strict_path.glob(parent, "*")]


def _remove_directories(directories: list[Path]) -> None:
    for directory in directories:
        shutil.rmtree(directory, ignore_errors=True)  # the next start of the daemon retries
