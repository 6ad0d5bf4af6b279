"""Converts a bundle to the project that `dray up` would make of the same files."""

from __future__ import annotations

import dataclasses
import posixpath
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from dray.cluster.notices import NoticeKind, format_notices
from dray.compose import Loaded, Position, Problem, Rejected, SecretResolver, load
from dray.compose.parse.tree import mark_at
from dray.compose.stored_secrets import list_other_refusals, use_stored_secrets
from dray.compose.types import KeyPath
from dray.deploy.files import FileSelection, build_load_request
from dray.deploy.notes import list_lifecycle_notices
from dray.deploy.source import build_source
from dray.errors import DrayError, InvalidCompose, InvalidRequest, UsageError
from dray.images import sent_reference
from dray.model import ProjectSpec, PullPolicy, ServiceSpec
from dray.scheduler.features.projects.compose.bundle import (
    ROOT,
    BundleFiles,
    ComposeBundle,
    LoadedBundle,
    strip_root,
)
from dray.scheduler.features.projects.compose.mounts import resolve_bundle_mounts

_POSITION_DEPTH_MAX: Final = 4  # as in services.web.deploy.replicas
_DROPPED_RESTART_KINDS: Final = (NoticeKind.NO_LONGER_RESTARTED, NoticeKind.NO_LONGER_RETRIED)
_MESSAGE_LENGTH_MAX: Final = 500
_PROBLEMS_LISTED_MAX: Final = 20


def convert_bundle(
    bundle: ComposeBundle,
    get_deployed: Callable[[str], tuple[ProjectSpec, frozenset[str]]],
    resolver: SecretResolver | None = None,
) -> LoadedBundle:
    """Load a bundle. Only `resolver` can reach anything outside it.

    Args:
        get_deployed: Returns the deployed project of a name, without services if it is new, and
            the keys of its secrets that have a value.
        resolver: Decrypts SOPS files; None: they are refused.

    Raises:
        InvalidRequest: The bundle or its files have errors.
    """
    files = BundleFiles(bundle)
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
    request = dataclasses.replace(request, environment=tuple(sorted(variables.items())))
    loaded = load(request, files, resolver)
    if isinstance(loaded, Rejected):
        raise _build_error(loaded.problems)
    if refusals := (*list_other_refusals(loaded), *_find_client_only_settings(loaded)):
        raise _build_error(refusals)
    if loaded.project.name == posixpath.basename(ROOT) and not request.project_name:
        raise InvalidRequest(
            "the project has no name",
            hint="name the project, or add `name:` to the Compose file",
            context={"field": "project"},
        )
    deployed, filled = get_deployed(loaded.project.name)
    loaded, notes = use_stored_secrets(loaded, deployed, loaded.project.services, filled)
    if loaded.refusals:
        raise _build_error(loaded.refusals)
    loaded, shipments = resolve_bundle_mounts(
        loaded, files, directory, deployed, is_recreated=bundle.force_replace, bundle=bundle
    )
    if loaded.refusals:
        raise _build_error(loaded.refusals)
    dropped_restarts = _describe_dropped_restarts(deployed, loaded)
    return LoadedBundle(
        _keep_built_images(loaded, deployed, bundle.pull),
        build_source(request, files),
        (
            *dropped_restarts,
            *map(_format_problem, (*loaded.warnings, *notes)),
            *_list_ignored(loaded),
        ),
        dict(_list_positions(loaded.config, ())),
        bundle.pull,
        loaded.list_orphans(deployed),
        shipments,
        dropped_restarts,
    )


def _list_ignored(loaded: Loaded) -> Iterator[str]:
    unbuilt = (
        _locate_problem(loaded, ("services", build.service, "build"), "the cluster does not build")
        for build in loaded.builds
    )
    return (f"ignored: {_format_problem(problem)}" for problem in (*unbuilt, *loaded.ignored))


def _describe_dropped_restarts(deployed: ProjectSpec, loaded: Loaded) -> tuple[str, ...]:
    notices = list_lifecycle_notices(deployed, loaded.project, loaded.config)
    dropped = (notice for notice in notices if notice.kind in _DROPPED_RESTART_KINDS)
    return tuple(format_notices(dropped, is_labelled=False))


def _find_client_only_settings(loaded: Loaded) -> Iterator[Problem]:
    services: Any = loaded.config["services"]
    for build in loaded.builds:
        if not services[build.service].get("image"):
            yield _locate_problem(
                loaded,
                ("services", build.service, "build"),
                "the cluster does not build images, and this service has no `image:`",
                "push the image to a registry and name it with `image:`, or use `dray up`",
            )
    for volume in loaded.project.volumes:
        if f"{dict(volume.driver_opts).get('device')}/".startswith(f"{ROOT}/"):
            yield _locate_problem(
                loaded,
                ("volumes", volume.key, "driver_opts", "device"),
                "is relative to a project directory, which the nodes do not have",
                "write an absolute path",
            )


def _keep_built_images(loaded: Loaded, deployed: ProjectSpec, pull: str) -> ProjectSpec:
    """Keep the content-addressed references that `dray up` gave to builds of the same tags."""
    built = {name: build.image for build in loaded.builds for name in build.runners}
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

    services = tuple(map(convert, loaded.project.services))
    return dataclasses.replace(loaded.project, services=services)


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


def _format_problem(problem: Problem) -> str:
    return strip_root(str(problem))[:_MESSAGE_LENGTH_MAX].encode(errors="replace").decode()


def _build_error(problems: Sequence[Problem]) -> InvalidCompose:
    """Return the first problem as an error, with all of them in its context."""
    first = problems[0]
    context = {"field": first.path, "problems": str(len(problems))}
    if first.position is not None:
        file, line, column = dataclasses.astuple(first.position)
        context |= {"file": strip_root(file), "line": str(line), "column": str(column)}
    for number, problem in enumerate(problems[:_PROBLEMS_LISTED_MAX], 1):
        context[f"problem.{number}"] = _format_problem(problem)
    message = _format_problem(dataclasses.replace(first, hint=""))
    more = f" (first of {len(problems)} problems)" if len(problems) > 1 else ""
    return InvalidCompose(message + more, hint=strip_root(first.hint), context=context)
