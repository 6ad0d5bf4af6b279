"""Unpacks the files of a commit, and keeps the paths of a build among them."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import posixpath
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.cluster.builds import BuildStep
from dray.compose import Build
from dray.deploy.images.build_command import is_remote_context
from dray.errors import InvalidRequest
from dray.node.features.builds.limits import DiskGuard
from dray.utils.priority import wrap_as_helper
from dray.utils.processes import Worker

COMMIT_DIRECTORY: Final = "commit"
# tar writes neither above its directory nor through a link that leaves it. Files get the current
# time, as in a checkout: BuildKit takes a file with a known size and time for unchanged.
_TAR_COMMAND: Final = ("tar", "-x", "-m", "-f", "-", "--no-same-owner", "--no-same-permissions")
_DISK_CHECK_BYTES: Final = 1_048_576
_UMASK: Final = 0o022
_NAMED_CONTEXT_PREFIXES: Final = ("docker-image://", "service:")


async def unpack_commit(archive: AsyncIterator[bytes], directory: Path) -> None:
    """Unpack a tar archive into `COMMIT_DIRECTORY` below a directory.

    Raises:
        InvalidRequest: The archive is malformed.
        ResourceExhausted: The disk is nearly full.
    """
    root = directory / COMMIT_DIRECTORY

    def prepare() -> tuple[DiskGuard, tuple[str, ...]]:
        root.mkdir()
        root.chmod(0o755)  # `COPY .` may give it to the image
        return DiskGuard([str(directory)]), wrap_as_helper(_TAR_COMMAND, is_bulk=False)

    disk, command = await asyncio.to_thread(prepare)
    unchecked_bytes = 0
    environment = {"PATH": os.pathsep.join(os.get_exec_path())}
    async with await Worker.start(command, cwd=str(root), umask=_UMASK, env=environment) as tar:
        async for chunk in archive:
            if (unchecked_bytes := unchecked_bytes + len(chunk)) > _DISK_CHECK_BYTES:
                unchecked_bytes = 0
                await asyncio.to_thread(disk.check)
            with contextlib.suppress(ConnectionError):  # tar has exited; its status tells why
                if not tar.stdin.is_closing():
                    tar.stdin.write(chunk)
                    await tar.stdin.drain()
        result = await tar.finish()
    if result.status:
        reason = next(iter(result.errors.splitlines()), f"status {result.status}")
        raise InvalidRequest(f"cannot unpack the commit's files: {reason}")


@dataclass(frozen=True, slots=True)
class CommitPaths:
    """Translates the paths of build steps to unpacked files. Its methods block.

    Attributes:
        root: The commit's root in the steps.
        directory: The commit's root on this node, without symbolic links.
    """

    root: str
    directory: Path

    def locate_build(self, step: BuildStep) -> Build:
        """Return a step's build with local paths.

        BuildKit keeps the links inside a context in it, so only what the command opens is checked.

        Raises:
            InvalidRequest: A path leads out of the commit.
        """
        options: dict[str, Any] = json.loads(step.options)
        context = str(options.get("context") or self.root)
        if not is_remote_context(context):
            options["context"] = self._locate(step, context)
            self._locate(step, posixpath.join(context, ".dockerignore"))
            if not options.get("dockerfile_inline"):
                path = posixpath.join(context, options.get("dockerfile") or "Dockerfile")
                # Docker tries the second name if there is no file of the first.
                for other in (f"{path}.dockerignore", f"{posixpath.dirname(path)}/dockerfile"):
                    self._locate(step, other)
                options["dockerfile"] = self._locate(step, path, follows_link=False)
        elif posixpath.isabs(options.get("dockerfile") or ""):  # buildx would read a local file
            raise _make_path_error(step, options["dockerfile"])
        options["additional_contexts"] = {
            name: source
            if source.startswith(_NAMED_CONTEXT_PREFIXES) or is_remote_context(source)
            else self._locate(step, source)
            for name, source in (options.get("additional_contexts") or {}).items()
        }
        return Build(step.service, step.image, options)

    def locate_secrets(self, step: BuildStep, build: Build) -> dict[str, dict[str, str]]:
        """Return the definitions of a build's secrets with local paths; raises as above."""
        definitions, located = json.loads(step.secrets or "{}"), {}
        mounts: Any = build.options.get("secrets") or ()
        for mount in mounts:
            name, definition = mount["source"], definitions.get(mount["source"]) or {}
            if definition.get("environment"):
                located[name] = {"environment": definition["environment"]}
            elif definition.get("file"):
                located[name] = {"file": self._locate(step, definition["file"])}
            else:
                raise InvalidRequest(f"the secret {name} of {step.service}'s build has no value")
            # Docker reads the option as CSV, in which a further field could name any file.
            if {*',"\n'} & {*"".join((mount.get("target") or name, *located[name].values()))}:
                raise InvalidRequest(f"the secret {name} has a comma or quote in its name or path")
        return located

    def _locate(self, step: BuildStep, path: str, *, follows_link: bool = True) -> str:
        if not f"{path}/".startswith(f"{self.root}/") or "\0" in path:
            raise _make_path_error(step, path)
        local = f"{self.directory}{path.removeprefix(self.root)}"
        parent, name = posixpath.split(local)
        resolved = os.path.realpath(local)
        named = resolved if follows_link else posixpath.join(os.path.realpath(parent), name)
        if not all(Path(form).is_relative_to(self.directory) for form in (resolved, named)):
            raise _make_path_error(step, posixpath.relpath(path, self.root))
        return named


def _make_path_error(step: BuildStep, path: str) -> InvalidRequest:
    return InvalidRequest(
        f"the build of {step.service} uses {path}, which leads out of the repository",
        hint="a sync builds only from the files of its commit",
    )
