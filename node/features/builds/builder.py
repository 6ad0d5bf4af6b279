"""Builds the images of an order in turn, and names each by its content.

The names in the Compose file are never set as tags, since other projects may have the same ones.
So a build that is based on another one gets a Dockerfile with that image's name by content.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from hashlib import file_digest, sha256
from pathlib import Path
from typing import Any, Final

from dray.cluster.builds import BuildOrder, BuildReport, BuildStep, BuiltImage
from dray.cluster.platforms import normalize_platform
from dray.compose import Build
from dray.deploy.images.build_command import BuildCommand, make_build_command
from dray.deploy.images.build_graph import (
    link_builds,
    list_bases_of,
    order_builds_by_dependency,
    replace_bases,
)
from dray.deploy.images.build_output import BuildOutputFilter
from dray.errors import FailedPrecondition, InvalidRequest, Unavailable
from dray.images import (
    PROJECT_IMAGE_HOST,
    full_name,
    project_image_name,
    registry_of,
    sent_reference,
)
from dray.node.features.builds.docker_command import DockerCommand
from dray.node.features.builds.files import COMMIT_DIRECTORY, CommitPaths
from dray.node.runtime.docker.pull import read_node_login
from dray.node.runtime.interface import Runtime
from dray.views import ImageLookup

TEMPORARY_TAG: Final = f"{PROJECT_IMAGE_HOST}/build:unfinished"
_SECRET_CHARACTERS_MAX: Final = 65_536  # of a file, that the log hides


async def remove_temporary_tag(runtime: Runtime) -> None:
    """Remove the name that an image has until its content is known; without another, the image."""
    if (await runtime.inspect_image(ImageLookup(TEMPORARY_TAG))).image_id:
        await runtime.remove_image(TEMPORARY_TAG)


class Builder:
    """The builds of one order, whose files are unpacked."""

    def __init__(
        self,
        runtime: Runtime,
        docker: DockerCommand,
        order: BuildOrder,
        directory: Path,
        report: Callable[[BuildReport], Awaitable[None]],
    ) -> None:
        self._runtime, self._docker, self._order = runtime, docker, order
        self._directory, self._report = directory, report
        self._paths = CommitPaths(order.root, directory / COMMIT_DIRECTORY)
        self._steps = {step.service: step for step in order.steps}
        self._names: dict[str, str] = {}  # of the finished images on this node, by service

    async def run(self, place: str) -> None:
        """Build and report the wanted images and their bases; `place` is for the log.

        Raises:
            InvalidRequest: A build uses what a node does not give it.
            Unavailable: A build needs buildx.
            FailedPrecondition: A build has failed.
        """
        builds = await asyncio.to_thread(self._plan)
        if not self._docker.has_buildkit:
            await self._log(f"using Docker's legacy builder; {self._describe_buildx_remedy()}")
        for build in builds:
            await self._log(f"building {build.image} for {build.service} {place}")
            await self._build(self._steps[build.service], build)

    def _plan(self) -> tuple[Build, ...]:
        """Return the builds in their order, and give Docker the logins for them; blocks."""
        order = self._order
        linked = link_builds([self._paths.locate_build(step) for step in order.steps])
        builds = order_builds_by_dependency(linked, order.services)
        logins = dict(order.logins)
        registries = {registry_of(base) for build in builds for base in list_bases_of(build)}
        for registry in () if order.has_project_images else registries - logins.keys():
            with contextlib.suppress(FailedPrecondition):  # a public image needs no login
                logins[registry] = read_node_login(registry).decode()
        self._docker.write_logins(logins)
        return builds

    async def _build(self, step: BuildStep, build: Build) -> None:
        docker, platform = self._docker, self._choose_platform(step, build)
        variables = {variable.name: os.fsdecode(variable.value) for variable in step.variables}
        command, ignored = await asyncio.to_thread(self._make_command, step, build, platform)
        if ignored:
            await self._log(f"ignored in a build on a node: {', '.join(ignored)}")
        needs_buildkit = build.options.get("secrets") and not docker.has_buildkit
        if docker.buildx_remedy and ("buildx" in command.command[:2] or needs_buildkit):
            raise Unavailable(
                f"the build of {step.service} needs buildx, which {docker.settings.name} lacks",
                hint=docker.buildx_remedy,
            )
        from_files = await asyncio.to_thread(self._read_secret_files, step, build)
        output = BuildOutputFilter(command, variables, (*variables.values(), *from_files))

        async def forward(lines: bytes) -> None:
            text = output.clean(lines).replace(f"{self._paths.directory}/", "")
            await self._report(BuildReport(text))

        if status := await docker.build(command, variables, forward):
            await self._runtime.ping()  # the build is not to blame for a lost engine
            raise FailedPrecondition(
                f"the build of {step.service} failed with status {status}",
                hint="" if docker.has_buildkit else self._describe_buildx_remedy(),
            )
        await self._report(BuildReport(image=await self._name_image(step, platform)))

    def _read_secret_files(self, step: BuildStep, build: Build) -> list[str]:
        """Return the texts of a build's secrets that are files; blocks."""
        texts = []
        for source in self._paths.locate_secrets(step, build).values():
            if os.path.isfile(path := source.get("file", "")):  # Docker reports a missing one
                with open(path, encoding="utf-8", errors="replace") as file:
                    texts.append(file.read(_SECRET_CHARACTERS_MAX))
        return texts

    def _choose_platform(self, step: BuildStep, build: Build) -> str:
        """Return the one platform to build for; empty: the node's own."""
        listed: Any = [step.platform] if step.platform else build.options.get("platforms") or ()
        own = (name for name in listed if normalize_platform(name) == self._own_platform)
        return next(own, listed[0] if listed else "")

    @property
    def _own_platform(self) -> str:
        return f"{self._docker.engine.os}/{self._docker.engine.architecture}"

    def _make_command(
        self, step: BuildStep, build: Build, platform: str
    ) -> tuple[BuildCommand, list[str]]:
        """Return the command of a build, and the keys that it leaves out; blocks."""
        bases = {full_name(self._steps[name].image): image for name, image in self._names.items()}
        options: dict[str, Any] = dict(replace_bases(build, bases).options)
        if options.get("ssh"):
            raise InvalidRequest(
                f"the build of {step.service} uses `ssh`, and a node has no SSH agent",
                hint="pass a key or token in `build.secrets`",
            )
        # These would write to a registry, or use the node's own tags and files.
        ignored = [key for key in ("cache_to", "tags") if options.pop(key, None)]
        sources = options.get("cache_from") or []
        options["cache_from"] = [source for source in sources if _is_registry_cache(source)]
        ignored += [f"cache_from {name}" for name in sources if name not in options["cache_from"]]
        given = {variable.name for variable in step.variables}
        arguments = (options.get("args") or {}).items()  # Docker fills the rest from its variables
        options["args"] = {k: value for k, value in arguments if value is not None or k in given}
        options |= {"platforms": (), "pull": options.get("pull") and not build.bases}
        if build.options.get("dockerfile") and (text := options.pop("dockerfile_inline", "")):
            options["dockerfile"] = self._write_dockerfile(str(build.options["dockerfile"]), text)
        secrets = self._paths.locate_secrets(step, build)
        if secrets:
            hosts = options.get("extra_hosts") or ()
            options["extra_hosts"] = [*hosts, f"{self._name_secrets(step, secrets)}=127.0.0.1"]
        if self._order.has_project_images and self._docker.has_buildkit:
            options["args"]["BUILDKIT_CACHE_MOUNT_NS"] = self._order.project
        local = replace(build, image=TEMPORARY_TAG, options=options)
        return make_build_command(local, secrets, self._names, platform), ignored

    def _name_secrets(self, step: BuildStep, secrets: Mapping[str, Mapping[str, str]]) -> str:
        """Return a host name that depends on the project and the values of a build's secrets.

        BuildKit's cache ignores secrets, but not added hosts. Without this one, a preview would get
        a layer that was made from production's secrets, and a changed secret would have no effect.
        """
        digest = sha256(self._order.project.encode())
        values = {variable.name: variable.value for variable in step.variables}
        for name, source in sorted(secrets.items()):
            value = values.get(source.get("environment", ""), b"")
            if "file" in source and os.path.isfile(source["file"]):  # Docker reports a missing one
                with open(source["file"], "rb") as file:
                    value = file_digest(file, sha256).digest()
            digest.update(repr((name, value)).encode())
        return f"dray-{digest.hexdigest()[:32]}.invalid"

    def _write_dockerfile(self, original: str, text: str) -> str:
        """Write a changed Dockerfile outside the context, with the original's ignore file."""
        path = self._directory / f"Dockerfile.{len(self._names)}"
        path.write_text(text)
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(f"{original}.dockerignore", f"{path}.dockerignore")
        return str(path)

    async def _name_image(self, step: BuildStep, platform: str) -> BuiltImage:
        runtime, order = self._runtime, self._order
        lookup = ImageLookup(TEMPORARY_TAG, with_layers=True, with_identity=True)
        image = await runtime.inspect_image(lookup)
        if not image.image_id:
            raise Unavailable(f"the image of {step.service} was removed right after its build")
        reference = sent_reference(step.image, image.content_digest or image.image_id)
        name = reference
        if order.has_project_images:
            name = project_image_name(order.project, reference)
        # The same content may have another id, and containers may depend on the earlier image.
        image_id = (await runtime.inspect_image(ImageLookup(name))).image_id or image.image_id
        await runtime.tag_image(image_id, name)  # a fresh tag protects it from the clean-up
        await remove_temporary_tag(runtime)
        self._names[step.service] = name
        return BuiltImage(
            step.service,
            step.image,
            reference,
            image_id,
            image.content_digest,
            platform or self._own_platform,
            image.layers,
        )

    def _describe_buildx_remedy(self) -> str:
        return f"for BuildKit, on {self._docker.settings.name}: {self._docker.buildx_remedy}"

    async def _log(self, line: str) -> None:
        await self._report(BuildReport(f"{line}\n"))


def _is_registry_cache(source: str) -> bool:
    fields = (field.partition("=") for field in source.replace('"', "").lower().split(","))
    return all(value == "registry" for key, _, value in fields if key.strip() == "type")
