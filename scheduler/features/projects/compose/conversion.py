"""Converts a bundle to the project that `dray up` would make of the same files."""

from __future__ import annotations

import dataclasses
import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from dray.compose import (
    Build,
    Loaded,
    LoadRequest,
    Position,
    Problem,
    Rejected,
    SecretResolver,
    load,
)
from dray.compose.parse.tree import mark_at
from dray.compose.stored_secrets import list_other_refusals
from dray.compose.types import KeyPath
from dray.deploy.file_owners import apply_file_access, list_source_paths
from dray.deploy.files import FileSelection, build_load_request
from dray.deploy.source import build_source
from dray.deploy.submission import describe_files
from dray.deploy.trusted_ranges import find_docker_ranges, read_mounted_files
from dray.errors import DrayError, InvalidCompose, InvalidRequest, UsageError
from dray.images import sent_reference
from dray.model import ProjectSpec, PullPolicy, ServiceSpec
from dray.scheduler.features.projects.compose.builds import describe_builds
from dray.scheduler.features.projects.compose.bundle import (
    ROOT,
    BundleFiles,
    ComposeBundle,
    LoadedBundle,
    hide_production_files,
    strip_root,
)
from dray.scheduler.features.projects.compose.isolation import isolate_preview
from dray.scheduler.features.projects.compose.mounts import BundleSources, resolve_bundle_mounts
from dray.scheduler.features.projects.pipeline.core.secrets import build_problems_error
from dray.views import ImageRequest, ReadRelease, Submission

_POSITION_DEPTH_MAX: Final = 4  # as in services.web.deploy.replicas
_MESSAGE_LENGTH_MAX: Final = 500
_NOTICES_MAX: Final = 50
_PULL_TIMEOUT_S: Final = 300.0  # then the rollout starts anyway; clients allow 400 s for the call


def convert_bundle(
    bundle: ComposeBundle,
    get_deployed: Callable[[str], ProjectSpec],
    resolver: SecretResolver | None = None,
) -> LoadedBundle:
    """Load a bundle. Only `resolver` can reach anything outside it.

    Args:
        get_deployed: Returns the deployed project of a name, without services if it is new.
        resolver: Decrypts SOPS files; None: they are refused.

    Raises:
        InvalidRequest: The bundle or its files have errors.
    """
    files = BundleFiles(bundle)
    request, directory = _build_request(bundle, files, resolver)
    loaded = load(request, files, resolver)
    if bundle.preview_label and isinstance(loaded, Loaded):  # only a load finds these files
        bundle = hide_production_files(bundle, loaded.stand_ins)
        files = BundleFiles(bundle)
        loaded = load(request, files, resolver)
    if isinstance(loaded, Rejected):
        raise _build_error(loaded.problems)
    unbuilt = () if bundle.entries else loaded.builds
    if refusals := (*list_other_refusals(loaded), *_find_client_only_settings(loaded, unbuilt)):
        raise _build_error(refusals)
    if loaded.project.name == posixpath.basename(ROOT) and not request.project_name:
        raise InvalidRequest(
            "the project has no name",
            hint="name the project, or add `name:` to the Compose file",
            context={"field": "project"},
        )
    deployed = get_deployed(loaded.project.name)
    project, access = apply_file_access(loaded.project, loaded.config, deployed, files.read_access)
    loaded = dataclasses.replace(loaded, project=project)
    sources = BundleSources(loaded, files, directory, deployed)
    mounted = read_mounted_files(loaded.project, sources.sources, sources.read_files)
    ranges = find_docker_ranges(loaded.project, mounted)
    resolved, shipments, notices = resolve_bundle_mounts(loaded, sources, deployed, bundle)
    if refusals := list_other_refusals(resolved):
        raise _build_error(refusals)
    if bundle.preview_label:
        resolved = isolate_preview(resolved, _list_preview_hosts(loaded.project, bundle, files))
    ignored = (
        _locate_problem(loaded, ("services", build.service, "build"), "this call does not build")
        for build in unbuilt
    )
    resolved = dataclasses.replace(resolved, ignored=(*ignored, *resolved.ignored))
    facts = describe_files(resolved, (*notices, *access), clean=_clean_text)
    follows_deployed = sources.binds or loaded.builds or list_source_paths(project, loaded.config)
    submission = Submission(
        build_source(request, files),
        dataclasses.replace(facts, notices=facts.notices[:_NOTICES_MAX]),
        ImageRequest(bundle.pull, pull_timeout_s=_PULL_TIMEOUT_S),
        ranges,
        # These follow the deployed project, so they hold only until the next release.
        read=ReadRelease() if follows_deployed else None,
        accepts_other_source=True,
        force_recreate=bundle.force_replace,
    )
    built = {name: build.image for build in unbuilt for name in build.runners}
    project = keep_built_images(resolved.project, built, deployed, bundle.pull)
    builds = (
        describe_builds(loaded, files, bundle.entries) if bundle.entries and loaded.builds else ()
    )
    positions = dict(_list_positions(loaded.config, ()))
    return LoadedBundle(
        project, submission, positions, shipments, builds=builds, stand_ins=loaded.stand_ins
    )


def _list_preview_hosts(
    project: ProjectSpec, bundle: ComposeBundle, files: BundleFiles
) -> set[str]:
    """Return the host names that come from `DRAY_PREVIEW`.

    Production's admin.example.com has the label of the branch admin too, but under any other label.
    """

    def list_hosts(spec: ProjectSpec) -> set[str]:
        routes = (route for service in spec.services for route in service.dray.ingress)
        return {host for route in routes for host in route.hosts if label in host}

    label = bundle.preview_label
    if not (hosts := list_hosts(project)):
        return hosts
    other_label = ("b" if label.startswith("a") else "a") * len(label)
    other = dataclasses.replace(bundle, variables={**bundle.variables, "DRAY_PREVIEW": other_label})
    loaded = load(_build_request(other, files, None)[0], files, None)
    return hosts - list_hosts(loaded.project) if isinstance(loaded, Loaded) else hosts


def _build_request(
    bundle: ComposeBundle, files: BundleFiles, resolver: SecretResolver | None
) -> tuple[LoadRequest, str]:
    """Return what to load, and the project directory."""
    selection = FileSelection(
        files=bundle.compose_files,
        project_name=bundle.project_name,
        project_directory=bundle.project_directory,
        env_files=bundle.env_files,
        profiles=bundle.profiles,
        allow_ignored=bundle.allow_ignored,
    )
    try:
        request = build_load_request(selection, bundle.variables, ROOT, files, resolver)
    except UsageError as error:
        raise InvalidCompose(strip_root(error.message)[:_MESSAGE_LENGTH_MAX]) from None
    except DrayError as error:  # an env file cannot be decrypted
        error.message = strip_root(error.message)
        raise
    directory = request.project_directory or posixpath.dirname(request.files[0])
    # Without it, `${PWD}/etc` would mount the node's /etc.
    variables = dict(request.environment) | {"PWD": directory}
    request = dataclasses.replace(request, preview_seed=bundle.preview_seed)
    return dataclasses.replace(request, environment=tuple(sorted(variables.items()))), directory


def _find_client_only_settings(loaded: Loaded, unbuilt: Sequence[Build]) -> Iterator[Problem]:
    services: Any = loaded.config["services"]
    for build in unbuilt:
        if not services[build.service].get("image"):
            yield _locate_problem(
                loaded,
                ("services", build.service, "build"),
                "this call does not build images, and this service has no `image:`",
                "name an image in a registry with `image:`, or use `dray up` or `dray sync`",
            )
    for volume in loaded.project.volumes:
        if f"{dict(volume.driver_opts).get('device')}/".startswith(f"{ROOT}/"):
            yield _locate_problem(
                loaded,
                ("volumes", volume.key, "driver_opts", "device"),
                "is relative to a project directory, which the nodes do not have",
                "write an absolute path",
            )


def keep_built_images(
    project: ProjectSpec, built: Mapping[str, str], deployed: ProjectSpec, pull: str
) -> ProjectSpec:
    """Keep the content-addressed references that `dray up` gave to builds of the same tags.

    Args:
        built: By service: the name of its image, which the files build and this call does not.
    """
    images = {service.name: service.task.container.image for service in deployed.services}

    def convert(service: ServiceSpec) -> ServiceSpec:
        new, old = service.task.container.image, images.get(service.name)
        is_pulled = pull == "always" or (not pull and new.pull_policy is PullPolicy.ALWAYS)
        if old is None or (name := built.get(service.name)) is None:
            return service
        image = dataclasses.replace(new, reference=old.reference)
        if old.reference == sent_reference(name, old.reference.rpartition("-")[2]):
            image = dataclasses.replace(image, pull_policy=PullPolicy.MISSING)  # no registry has it
        elif is_pulled or not old.reference.startswith(f"{name}@"):
            return service
        container = dataclasses.replace(service.task.container, image=image)
        task = dataclasses.replace(service.task, container=container)
        return dataclasses.replace(service, task=task)

    services = tuple(map(convert, project.services))
    return dataclasses.replace(project, services=services)


def _list_positions(tree: object, path: tuple[str, ...]) -> Iterator[tuple[str, Position]]:
    if not isinstance(tree, Mapping) or len(path) >= _POSITION_DEPTH_MAX:
        return
    for key, value in tree.items():
        if mark := mark_at(tree, (key,)):
            yield ".".join((*path, str(key))), Position(strip_root(mark[0]), *mark[1:])
        if key != "environment":  # most of a large project
            yield from _list_positions(value, (*path, str(key)))


def _locate_problem(loaded: Loaded, path: KeyPath, message: str, hint: str = "") -> Problem:
    mark = mark_at(loaded.config, path)
    return Problem(Position(*mark) if mark else None, ".".join(map(str, path)), message, hint)


def _clean_text(text: str) -> str:
    return strip_root(text)[:_MESSAGE_LENGTH_MAX].encode(errors="replace").decode()


def _build_error(problems: Sequence[Problem]) -> InvalidCompose:
    return build_problems_error(problems, _clean_text)
