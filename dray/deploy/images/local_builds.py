"""Tells the manager which images this computer has of a project's builds, and supplies them."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from dray.cluster.platforms import list_node_platforms
from dray.deploy.images.build_graph import list_context_services, order_builds_by_dependency
from dray.deploy.images.building import Targets, choose_build_platforms, run_builds
from dray.deploy.images.docker_client import (
    LocalImage,
    has_docker_command,
    inspect_local_images,
    push_image,
    tag_image,
)
from dray.deploy.images.image_transfer import get_content_reference, send_images
from dray.errors import FailedPrecondition
from dray.images import names_registry
from dray.views import LocalBuild
lazy from dray.deploy.images.base_images import pull_base_images

if TYPE_CHECKING:
    from dray.client import Client
    from dray.compose import Build, Loaded
    from dray.deploy.options import DeployOptions, DeployOutput
    from dray.model import ProjectSpec


def declare_build(build: Build, loaded: Loaded) -> LocalBuild:
    """Return what the files say of a build."""
    services: Any = loaded.config["services"]
    service, listed = services[build.service], build.options.get("platforms") or ()
    platforms: Any = [service["platform"]] if service.get("platform") else listed
    may_pull = bool(service.get("image")) and service.get("pull_policy") != "build"
    return LocalBuild(build.image, build.service, tuple(platforms), may_pull)


class LocalBuilds:
    """The builds of one deployment. The manager decides which of them run, and are sent."""

    def __init__(
        self,
        declared: Collection[Build],
        options: DeployOptions,
        environment: Mapping[str, str],
        output: DeployOutput,
    ) -> None:
        """Take all builds of the files: a service may run the image of an unselected one."""
        self._declared, self._options = declared, options
        self._environment, self._output = environment, output
        self._images: dict[str, LocalImage] | None = None
        self._inspected_at_s = 0.0
        self._built: set[str] = set()
        self._sent: set[str] = set()

    def describe(self, loaded: Loaded) -> tuple[LocalBuild, ...]:
        """Return the builds for a submission of the selected services; blocks."""
        if self._images is None:
            self._images = {}
            if has_docker_command() and not self._options.images_from:
                with contextlib.suppress(FailedPrecondition):  # only a build needs an engine
                    self._inspect()
        return tuple(self._describe(build, loaded, self._images) for build in self._declared)

    def _describe(
        self, build: Build, loaded: Loaded, images: Mapping[str, LocalImage]
    ) -> LocalBuild:
        options, is_built = self._options, build.image in self._built
        services: Any = loaded.config["services"]
        is_allowed = not (options.no_build or options.images_from or is_built)
        may_build = is_allowed and build in loaded.builds
        is_forced = options.build or services[build.service].get("pull_policy") == "build"
        declared = replace(
            declare_build(build, loaded),
            may_build=may_build,
            is_wanted=may_build and is_forced,
            is_built=is_built,
            is_sent=build.image in self._sent,
        )
        if (image := images.get(build.image)) is None:
            return declared
        # A registry may have more platforms of an image than were pulled.
        may_be_pulled = names_registry(build.image) and image.registry_digest and not is_built
        elapsed_s = time.monotonic() - self._inspected_at_s
        return replace(
            declared,
            reference=get_content_reference(build.image, image),
            content=image.content,
            platforms=() if may_be_pulled else image.platforms,
            age_s=None if image.age_s is None else image.age_s + elapsed_s,
        )

    def _inspect(self) -> dict[str, LocalImage]:
        """Read the local images. One with several platforms is named by its id, and sent whole."""
        images = inspect_local_images(build.image for build in self._declared)
        for build in (build for build in self._declared if build.image in images):
            image, listed = images[build.image], build.options.get("platforms") or ()
            platforms: Any = listed
            if len(platforms) > 1:
                image = replace(image, content_digest="", content="", layers=())
            elif image.architecture:
                platforms = (f"linux/{image.architecture}",)
            images[build.image] = replace(image, platforms=image.platforms or tuple(platforms))
        self._images, self._inspected_at_s = images, time.monotonic()
        return images

    def build(self, names: Collection[str], loaded: Loaded, targets: Targets) -> None:
        """Build the named images, after the bases that this computer lacks; blocks.

        Raises:
            FailedPrecondition: A build failed.
        """
        options, images = self._options, self._inspect()
        selected = {spec.name for spec in loaded.project.services}
        contexts = {name for build in loaded.builds for name in list_context_services(build)}

        def is_needed(build: Build) -> bool:
            if image := images.get(build.image):
                wanted = list_node_platforms(choose_build_platforms(build, loaded, targets))
                has = list_node_platforms(image.platforms)
                return bool(wanted and has) and wanted.isdisjoint(has)
            # Docker pulls a published base by its name, but a `service:` context needs its build.
            is_published = names_registry(build.image) and build.service in selected
            return build.service in contexts or not is_published

        asked = {build.service for build in loaded.builds if build.image in names}
        ordered = order_builds_by_dependency(loaded.builds, asked)
        builds = [build for build in ordered if build.service in asked or is_needed(build)]
        if options.build and options.pull == "always":
            builds = pull_base_images(builds, self._output)
        err = None if options.quiet_build else self._output.err
        run_builds(builds, loaded, self._environment, err, targets)
        self._built.update(build.image for build in builds)
        self._inspect()

    async def send(
        self, client: Client, names: Collection[str], project: str, deployed: ProjectSpec | None
    ) -> None:
        """Push the named images to their registries, or else upload them to the nodes."""
        uploads, output = await asyncio.to_thread(self._push_or_tag, names), self._output
        if uploads:
            await send_images(
                client,
                uploads,
                output.err,
                project=project,
                deployed=deployed,
                is_color=output.is_color,
            )
        self._sent.update(names)

    def _push_or_tag(self, names: Collection[str]) -> dict[str, LocalImage]:
        """Return the images to upload, by the names that they have got; blocks."""
        images = {name: image for name, image in (self._images or {}).items() if name in names}
        uploads = {
            get_content_reference(name, image): image
            for name, image in images.items()
            if not names_registry(name)
        }
        # A new tag makes an old image look like a new build, so none is set twice.
        for reference in uploads.keys() - inspect_local_images(uploads).keys():
            tag_image(uploads[reference].image_id, reference)
        if pushed := list(filter(names_registry, images)):
            for name in pushed:
                push_image(name, self._output.err)
            self._inspect()  # they have digests now
        return uploads
