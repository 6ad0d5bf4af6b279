"""Submits a project's Compose files to the cluster, and does the local work that it asks for."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os.path
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from dray.access.registry_logins import read_registry_credentials
from dray.access.secret_sources import SecretSources
from dray.addresses import is_loopback
from dray.client import Client, Write
from dray.client.deploy import DeployEvent, Written, submit
from dray.cluster.notices import Importance, Notice, format_notices
from dray.compose import Loaded, Position, Rejected, load
from dray.compose.canonical.implied import normalise_project_name
from dray.compose.parse.tree import mark_at
from dray.compose.stored_secrets import list_other_refusals
from dray.compose.variables import is_enabled
from dray.deploy.container_notes import list_local_notices
from dray.deploy.files import FileSelection, build_compose_error, build_load_request
from dray.deploy.options import DEFAULT_TIMEOUT_S, DeployOptions, DeployOutput
from dray.deploy.source import build_source, read_earlier_files
from dray.deploy.submission import describe_files, list_file_notices, read_host
from dray.deploy.trusted_ranges import find_docker_ranges, read_mounted_files
from dray.errors import DrayError, NotFound, RevisionConflict, UsageError
from dray.files import DiskFiles
from dray.images import registry_of
from dray.model import MountKind, ProjectSpec, ServiceModeKind
from dray.names import pre_start_name
from dray.views import (
    ApplyProjectResponse,
    ClientStep,
    DeployNeed,
    DeployResult,
    ImageProgress,
    ImageRequest,
    ReadRelease,
    Submission,
)
lazy from dray.compose.mounts.local_mounts import LocalMountSources
lazy from dray.deploy.file_owners import apply_file_access, list_source_paths, read_file_access
lazy from dray.deploy.git_commit import read_commit
lazy from dray.deploy.home_paths import find_home_configs
lazy from dray.deploy.images.build_graph import (
    link_builds,
    order_builds_by_dependency,
)
lazy from dray.deploy.images.building import fetch_targets
lazy from dray.deploy.images.docker_client import list_compose_volumes
lazy from dray.deploy.images.local_builds import LocalBuilds
lazy from dray.deploy.images.transfers import TransferDisplay
lazy from dray.deploy.local_files import (
    fetch_cluster_facts,
    read_mount_source,
    resolve_local_mounts,
)

if TYPE_CHECKING:
    from dray.deploy.directories.checkout import CheckoutDirectories
    from dray.deploy.images.building import Targets

type RenewVolumes = Callable[[Collection[str]], Awaitable[None]]

_CALLS_MAX: Final = 20  # without a pause; each other release that comes between costs a few
_WAIT_S_MAX: Final = 7 * 86_400.0


class Deployment:
    """One deployment: call `prepare`, then `apply` until it returns the changes.

    `apply` returns a step if that blocks: call `build_images` for `BUILD`, and `confirm` for
    `CONFIRM` if the user agrees. The calls may use different clients, since a build can take long.

    Attributes:
        loaded: The project; after `prepare`, with only the selected services and their local files.
        directory: The project directory.
        result: What the cluster has reported besides the changes.
    """

    def __init__(
        self,
        selection: FileSelection,
        options: DeployOptions,
        environment: Mapping[str, str],
        output: DeployOutput,
        *,
        shows_details: bool = False,
        may_ask: bool = False,
    ) -> None:
        """Load the files, with their secrets; blocks.

        Args:
            shows_details: New notices are reported even if they need no action.
            may_ask: A user can answer a question.

        Raises:
            InvalidCompose: The files have errors or unsupported settings.
            DrayError: No file is found, or the options name an unknown service.
        """
        self._options, self._environment, self._output = options, environment, output
        self._read_at_s = time.monotonic()
        files, sources = DiskFiles(), SecretSources.for_deployment(environment)
        request = build_load_request(selection, environment, os.getcwd(), files, sources)
        request = dataclasses.replace(request, services=tuple(options.services), is_partial=True)
        loaded = load(request, files, sources)
        if isinstance(loaded, Rejected):
            raise build_compose_error(loaded.problems)
        self.loaded = loaded
        if list_other_refusals(loaded):
            self.report_file_notices()  # an unset variable may be the cause
            raise build_compose_error(loaded.refusals)
        if loaded.builds:
            builds = link_builds(loaded.builds)
            self.loaded = dataclasses.replace(loaded, builds=builds)
        self._written = self.loaded  # as `prepare` has found it
        self.directory = request.project_directory or os.path.dirname(request.files[0])
        self._source = source = build_source(request, files)
        if source.directory:  # it is in a checkout
            self._source = dataclasses.replace(
                source, commit=read_commit(self.directory, environment)
            )
        self._selected = frozenset(spec.name for spec in self.select_services().project.services)
        self._submission = self._build_submission(shows_details=shows_details)
        self._steps = {ClientStep.READ_EARLIER_FILES, ClientStep.LIST_VOLUMES}
        self._steps |= {ClientStep.CONFIRM} if may_ask else set()
        declared = self.loaded.builds
        self._builds = LocalBuilds(declared, options, environment, output) if declared else None
        self.result = DeployResult()
        self._printer = _EventPrinter(output, loaded)
        self._deployed: ProjectSpec | None = None  # known only if local work depends on it
        self._credentials: Mapping[str, bytes] | None = None
        self._needed_builds: tuple[Sequence[str], Targets] = (), {}
        self._directories: CheckoutDirectories | None = None
        self._kept_sources: set[str] = set()  # local paths that become no volumes

    def _build_submission(self, *, shows_details: bool) -> Submission:
        options, loaded = self._options, self.loaded
        named = select_services(loaded.project, options.services, with_dependencies=False)
        # Large images may outlast the default timeout, but not a shorter one that a user chose.
        pull_timeout_s = options.timeout_s if options.timeout_s < DEFAULT_TIMEOUT_S else 0.0
        return Submission(
            self._source,
            images=ImageRequest(options.pull, (), pull_timeout_s, images_from=options.images_from),
            accepts_other_source=options.yes or options.dry_run,
            named_services=tuple(spec.name for spec in named.services),
            scaled_services=tuple(options.scale),
            wait_s=min(options.timeout_s, _WAIT_S_MAX),
            force_recreate=options.force_recreate,
            recreate_deps=options.recreate_deps,
            no_recreate=options.no_recreate,
            no_start=options.no_start,
            remove_orphans=options.remove_orphans
            or is_enabled(loaded.compose_variables, "COMPOSE_REMOVE_ORPHANS"),
            no_compare=options.no_compare,
            remembers_notices=True,
            all_notices=options.all_notices,
            shows_details=shows_details,
        )

    def report_file_notices(self) -> None:
        """Report the loader's warnings, for a command that submits nothing."""
        notices = list_file_notices(self.loaded)
        for line in format_notices(n for n in notices if n.importance > Importance.DETAIL):
            self._output.warn(line)

    def select_services(self) -> Loaded:
        """Return the project with the selected services and their builds; needs no cluster."""
        options, project, builds = self._options, self.loaded.project, self.loaded.builds
        if options.services:
            project = select_services(
                project, options.services, with_dependencies=not options.no_deps
            )
        if builds:
            builds = order_builds_by_dependency(builds, {spec.name for spec in project.services})
        project = apply_scale_overrides(project, options.scale)
        return dataclasses.replace(self.loaded, project=project, builds=builds)

    async def prepare(self, client: Client) -> None:
        """Add copies of the local files that nodes lack.

        A project without local paths needs no call for that.

        Raises:
            InvalidCompose: A bind mount cannot work in this cluster.
        """
        self._written = self.loaded
        try:
            await self._read_local_paths(client)
        except DrayError:
            self.report_file_notices()  # an unset variable may be the cause
            raise

    async def _read_local_paths(self, client: Client) -> None:
        """Start from the files as they were loaded, and follow the project as it is deployed."""
        self.loaded, options, read = self._written, self._options, None
        written = self.loaded.project
        mounted: Iterable[tuple[str, bytes]] = ()
        mounts = (mount for spec in written.services for mount in spec.task.container.mounts)
        has_paths = any(mount.kind is MountKind.BIND for mount in mounts)
        has_files = bool(written.configs or written.secrets) and bool(
            list_source_paths(written, self.loaded.config)
        )
        if has_paths or has_files:
            read = await self._fetch_deployed(client)
        notices = await self._apply_file_access(client) if has_files else []
        if has_paths or options.places or options.all_notices:
            named = set(self._submission.named_services) or self._selected
            resolved, self._directories = await resolve_local_mounts(
                client,
                self._output,
                notices,
                dataclasses.replace(self.loaded, refusals=()),
                self._deployed,
                self.directory,
                self._selected,
                is_recreated=options.force_recreate
                and (options.recreate_deps or named == self._selected),
                options=options,
                kept_sources=self._kept_sources,
            )
            if resolved.refusals:
                raise build_compose_error(resolved.refusals)
            sources = LocalMountSources(self.directory, read_mount_source, resolved.local_sources)
            mounted = read_mounted_files(written, sources)
            self.loaded = dataclasses.replace(self.loaded, project=resolved.project)
        self.loaded = self.select_services()
        self._steps |= {ClientStep.UPLOAD} if self._directories else set()
        is_direct = all(is_loopback(address.host) for address in client.channels.hosts)

        def describe() -> Submission:
            local = list_local_notices(self.loaded, self._environment)
            files = describe_files(self.loaded, (*notices, *local))
            if self.loaded.is_named_by_directory:
                name = normalise_project_name(os.path.basename(self.directory)) or written.name
                files = dataclasses.replace(files, directory_name=name)
            outdated = self._directories.list_outdated_services() if self._directories else ()
            host = read_host(is_direct=is_direct)
            return dataclasses.replace(
                self._submission,
                files=files,
                images=dataclasses.replace(self._submission.images, host=host),
                docker_ranges=find_docker_ranges(written, mounted),
                read=read,
                outdated_services=tuple(sorted(outdated)),
            )

        self._submission = await asyncio.to_thread(describe)

    async def _apply_file_access(self, client: Client) -> list[Notice]:
        """Check the files of configs and secrets, apply their owners and modes; return warnings."""
        cluster, loaded = await fetch_cluster_facts(client, self._deployed), self.loaded
        if refusals := await asyncio.to_thread(
            find_home_configs, loaded.project, loaded.config, self.directory, cluster
        ):
            raise build_compose_error(refusals)
        is_server = cluster.is_only_this_host or bool(cluster.local_node_identifiers)
        project, notices = await asyncio.to_thread(
            apply_file_access,
            loaded.project,
            loaded.config,
            self._deployed,
            lambda path: read_file_access(path, self.directory, is_server=is_server),
        )
        self.loaded = dataclasses.replace(loaded, project=project)
        return notices

    async def _fetch_deployed(self, client: Client) -> ReadRelease:
        self._deployed = None
        with contextlib.suppress(NotFound):
            response = await client.get_project(self.loaded.project.name, with_environment=False)
            self._deployed, project = response.spec, response.project
            assert project is not None
            return ReadRelease(project.release, project.created_unix_s, project.revision)
        return ReadRelease()

    def confirm(self) -> None:
        """Take note that the user agrees to replace what other files have deployed."""
        assert self._submission.earlier is not None
        earlier = dataclasses.replace(self._submission.earlier, is_confirmed=True)
        self._submission = dataclasses.replace(self._submission, earlier=earlier)

    def build_images(self) -> None:
        """Build the images that the cluster has asked for; blocks."""
        assert self._builds is not None
        names, targets = self._needed_builds
        self._builds.build(names, self.loaded, targets)

    async def apply(
        self,
        client: Client,
        *,
        adapt: Callable[[ProjectSpec], ProjectSpec] = lambda project: project,
        enables_ingress: bool = False,
        renew_volumes: RenewVolumes | None = None,
    ) -> ApplyProjectResponse | ClientStep:
        """Submit the project, without waiting for its tasks; return the changes or a step.

        Args:
            adapt: Makes last changes to the project.
            enables_ingress: The caller enables ingress afterwards, so its absence is no problem.
            renew_volumes: Gets the services that are recreated, once the nodes have the images and
                the cluster has accepted a dry run.
        """
        self._submission = dataclasses.replace(self._submission, enables_ingress=enables_ingress)
        self._steps |= {ClientStep.RENEW_VOLUMES} if renew_volumes else set()
        for _ in range(_CALLS_MAX):
            project = adapt(self.loaded.project)
            outcome = await self._submit(client, project)
            if isinstance(outcome, Written):
                self.result = outcome.result
                if self._directories is not None:
                    volumes = (v for v in project.volumes if v.key in outcome.result.volumes)
                    applied = dataclasses.replace(project, volumes=tuple(volumes))
                    await self._directories.update(client, applied)
                return outcome.response
            if outcome.step is ClientStep.BUILD:
                targets = await fetch_targets(client, project, await self._fetch_spec(client))
                self._needed_builds = outcome.images, targets
            if outcome.step in (ClientStep.CONFIRM, ClientStep.BUILD):
                return outcome.step
            await self._do_step(client, outcome, renew_volumes)
        raise RevisionConflict(
            f"others keep deploying project {project.name}; nothing was changed", hint="try again"
        )

    async def _fetch_spec(self, client: Client) -> ProjectSpec | None:
        with contextlib.suppress(NotFound):
            return (await client.get_project(self.loaded.project.name, with_environment=False)).spec
        return None

    async def _submit(self, client: Client, project: ProjectSpec) -> Written | DeployNeed:
        options, submission = self._options, self._submission
        if self._credentials is None:
            names = {registry_of(spec.task.container.image.reference) for spec in project.services}
            self._credentials = await asyncio.to_thread(
                read_registry_credentials, names, self._environment, self._output.warn
            )
        write = Write(
            dry_run=options.dry_run,
            stop_grace_s=options.stop_grace_s,
            with_risks=options.dry_run,
            summarizes_risks=not (submission.all_notices or submission.shows_details),
        )
        if self._builds is not None:
            builds = await asyncio.to_thread(self._builds.describe, self.loaded)
            images = dataclasses.replace(submission.images, builds=builds)
            submission = dataclasses.replace(submission, images=images)
        steps = tuple(step for step in ClientStep if step in self._steps)
        age_s = time.monotonic() - self._read_at_s
        submission = dataclasses.replace(submission, steps=steps, age_s=age_s)
        try:
            return await submit(
                client,
                project,
                submission,
                write,
                credentials=self._credentials,
                on_event=self._printer.show,
            )
        except DrayError as error:
            if "line" not in error.context:
                position = _format_position(self.loaded, error.context.get("field", ""))
                error.message = position + error.message
            raise
        finally:
            self._printer.end_progress()

    async def _do_step(self, client: Client, need: DeployNeed, renew: RenewVolumes | None) -> None:
        match need.step:
            case ClientStep.READ_PROJECT:
                await self._read_local_paths(client)
                return
            case ClientStep.READ_EARLIER_FILES if need.source is not None:
                earlier = await asyncio.to_thread(
                    read_earlier_files, need.source, self.directory, DiskFiles()
                )
                self._submission = dataclasses.replace(self._submission, earlier=earlier)
                return  # the deployed source may change again
            case ClientStep.LIST_VOLUMES:
                names = await asyncio.to_thread(list_compose_volumes, self.loaded.project.name)
                volumes = tuple(sorted(names))
                self._submission = dataclasses.replace(self._submission, compose_volumes=volumes)
            case ClientStep.SEND_IMAGES if self._builds is not None:
                deployed = await self._fetch_spec(client)
                await self._builds.send(client, need.images, self.loaded.project.name, deployed)
            case ClientStep.UPLOAD if self._directories is not None:
                await self._directories.send(client)
            case ClientStep.RENEW_VOLUMES if renew is not None:
                await renew(need.services)
                self._read_at_s = time.monotonic()  # what it has changed is no other user's change
        self._steps.discard(need.step)


class _EventPrinter:
    """Prints the events of a deployment's calls, each of which repeats the notices so far."""

    def __init__(self, output: DeployOutput, loaded: Loaded) -> None:
        self._output, self._loaded = output, loaded
        self._printed: set[str] = set()
        self._display: TransferDisplay | None = None

    def show(self, event: DeployEvent) -> None:
        """Print an event, unless that was done before."""
        if isinstance(event, ImageProgress):
            self._show_progress(event)
            return
        if not isinstance(event, str):
            event = f"{event.label}: {_format_position(self._loaded, event.field)}{event.message}"
        if event not in self._printed:
            self._printed.add(event)
            self.end_progress()
            for line in event.split("\n"):
                self._output.warn(line)

    def _show_progress(self, progress: ImageProgress) -> None:
        if self._display is None:
            self._display = TransferDisplay(self._output.err, is_color=self._output.is_color)
        self._display.show_pull(progress)

    def end_progress(self) -> None:
        """Leave the lines of the pulls as they are."""
        if self._display is not None:
            self._display.__exit__()
            self._display = None


def _format_position(loaded: Loaded, field: str) -> str:
    """Return a field's position in the file as a message prefix; empty if unknown."""
    steps = tuple(field.split("."))
    services: Any = loaded.config.get("services")
    if steps[2:] == ("x-dray", "ingress") and "x-ports" in services.get(steps[1], ()):
        steps = (*steps[:2], "x-ports")  # the equivalent key
    mark = mark_at(loaded.config, steps) if steps[0] else None
    return f"{Position(*mark)}: " if mark and steps[0] in loaded.config else ""


def select_services(
    project: ProjectSpec, names: Sequence[str], *, with_dependencies: bool = True
) -> ProjectSpec:
    """Return a project with only the named services and, by default, all they depend on.

    The steps of their `pre_start` are always part of them.

    Raises:
        UsageError: There is no service of a name.
    """
    services = {service.name: service for service in project.services}
    _check_services_exist(project, names)
    wanted: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        if name in wanted or name not in services:
            continue
        wanted.add(name)
        others = [dependency.service for dependency in services[name].depends_on]
        steps = {pre_start_name(name, number) for number in range(1, len(others) + 1)}
        pending += [other for other in others if with_dependencies or other in steps]
    kept = tuple(service for service in project.services if service.name in wanted)
    # The cluster keeps the policies of the other services' bind mounts.
    backups = tuple(
        policy
        for policy in project.backups
        if not policy.is_bind or any(map(policy.is_mounted_by, kept))
    )
    return dataclasses.replace(project, services=kept, backups=backups)


def apply_scale_overrides(project: ProjectSpec, replicas: Mapping[str, int]) -> ProjectSpec:
    """Return a project with other numbers of replicas, by service.

    Raises:
        UsageError: There is no service of a name, or it has no such number.
    """
    _check_services_exist(project, replicas)
    services = []
    for service in project.services:
        if service.name in replicas:
            if service.mode.kind is not ServiceModeKind.REPLICATED:
                kind = service.mode.kind.name.lower().replace("_", "-")
                raise UsageError(
                    f"service {service.name} is {kind}; only replicated services can be scaled"
                )
            service = service.scaled(replicas[service.name])
        services.append(service)
    return dataclasses.replace(project, services=tuple(services))


def _check_services_exist(project: ProjectSpec, names: Iterable[str]) -> None:
    known = sorted(service.name for service in project.services)
    if unknown := sorted(set(names) - set(known)):
        raise UsageError(
            f"there is no service {unknown[0]!r} in project {project.name}",
            hint=f"its services: {', '.join(known) or 'none'}",
            context={"missing": "service"},
        )
