"""Takes a project from its Compose files to the cluster, step by step."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import os.path
import time
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeAlias

from dray.access.registry_logins import read_registry_credentials
from dray.access.secret_sources import SecretSources
from dray.client import Client, Write
from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.running_images import RunningImage
from dray.cluster.tag_pins import ProjectTags, follows_tag
from dray.compose import Loaded, Position, Problem, Rejected, load
from dray.compose.parse.tree import mark_at
from dray.compose.stored_secrets import lacks_values, list_other_refusals, use_stored_secrets
from dray.compose.variables import is_enabled
from dray.deploy.container_notes import list_container_notices
from dray.deploy.files import FileSelection, build_load_request
from dray.deploy.git_commit import read_commit
from dray.deploy.images.build_graph import link_builds, order_builds_by_dependency, read_dockerfile
from dray.deploy.images.image_pins import fetch_stored_services, fetch_tag_pins, pin_images
from dray.deploy.images.node_tags import follow_docker_pulls
from dray.deploy.images.prepull import prepull_images
from dray.deploy.images.rebuilt_tags import Rebuild, find_rebuilds
from dray.deploy.linked_project import refuse_second_project
from dray.deploy.local_files import fetch_cluster_facts, resolve_local_mounts
from dray.deploy.node_gaps import collect_gap_warnings
from dray.deploy.notes import (
    hide_values,
    list_backup_notes,
    list_file_notices,
    list_lifecycle_notices,
    list_replication_notes,
    list_unprotected_databases,
)
from dray.deploy.notice_log import NoticeLog
from dray.deploy.open_ports import list_open_databases
from dray.deploy.options import DeployOptions
from dray.deploy.overwritten import warn_about_overwritten_changes, warn_if_changed_by_others
from dray.deploy.recreation import (
    force_replacement,
    hold_idle_services,
    keep_deployed_services,
    list_scaled_up,
    list_stale_file_warnings,
    omit_files_of_others,
)
from dray.deploy.removed import write_when_ready
from dray.deploy.rollout.exits import has_ended
from dray.deploy.source import (
    build_source,
    describe_source_change,
    drops_settings,
    inherit_files,
    inherit_remotes,
    is_from_elsewhere,
)
from dray.deploy.volume_checks import (
    check_existing_compose_volumes,
    check_protection,
    fetch_changed_replication,
    fetch_protected_sources,
    has_default_backup,
)
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    FailedPrecondition,
    InvalidCompose,
    NotFound,
    Unavailable,
    Unimplemented,
    UsageError,
)
from dray.files import DiskFiles
from dray.images import registry_of
from dray.model import ProjectSource, ProjectSpec, ServiceModeKind, ServiceSpec
from dray.names import pre_start_name
from dray.utils.concurrency import run_both
from dray.views import ApplyProjectResponse, ChangeKind, ServiceChange
lazy from dray.deploy.images.present_images import check_images_are_present
lazy from dray.deploy.images.previous_images import keep_images

if TYPE_CHECKING:
    from dray.deploy.directories.checkout import CheckoutDirectories
    from dray.deploy.images.building import Targets
    from dray.deploy.images.docker_client import LocalImage
    from dray.deploy.options import DeployOutput
    from dray.model import ProjectSpec

BeforeWrite: TypeAlias = Callable[[Collection[str]], Awaitable[None]]


class Deployment:
    """One deployment: create it, then call `prepare`, `build_images` and `apply` in that order.

    Only `apply` changes the cluster. The steps may use different clients: a build can take long.

    Attributes:
        loaded: The project, as the steps so far have left it.
        directory: The project directory.
        notices: The notes and warnings so far.
        replaces_other_source: What other files have deployed would be replaced; set by `prepare`.
    """

    def __init__(
        self,
        selection: FileSelection,
        options: DeployOptions,
        environment: Mapping[str, str],
        output: DeployOutput,
        *,
        shows_details: bool = False,
    ) -> None:
        """Load the files, with their secrets; blocks.

        Args:
            shows_details: New notices are reported even if they need no action.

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
            raise _build_compose_error(loaded.problems)
        self.notices = NoticeLog(
            output.warn, shows_all=options.all_notices, shows_details=shows_details
        )
        self.notices.add(list_file_notices(loaded))
        if list_other_refusals(loaded):
            self.notices.report()  # an unset variable may be the cause
            raise _build_compose_error(loaded.refusals)
        self._declared_builds = link_builds(loaded.builds, environment, read_dockerfile)
        self.loaded = loaded = dataclasses.replace(loaded, builds=self._declared_builds)
        self.directory = request.project_directory or os.path.dirname(request.files[0])
        self._source = build_source(request, files)
        if self._source.directory:  # it is in a checkout
            commit = read_commit(self.directory, environment)
            self._source = dataclasses.replace(self._source, commit=commit)
        self._selected_services = frozenset(
            service.name for service in _select_services(options, loaded).project.services
        )
        named = self._selected_services
        if options.services:
            alone = select_services(loaded.project, options.services, with_dependencies=False)
            named = frozenset(service.name for service in alone.services)
        self._recreated = set(named if options.force_recreate else ())
        self._recreated.update(self._selected_services - named if options.recreate_deps else ())
        self._recreates_all = options.force_recreate and self._recreated == self._selected_services
        self._removes_orphans = options.remove_orphans or is_enabled(
            loaded.compose_variables, "COMPOSE_REMOVE_ORPHANS"
        )
        self._deployed: ProjectSpec | None = None
        self._source_change = ""
        self.replaces_other_source = False
        self._built_images: dict[str, LocalImage] = {}  # by reference
        self._moved_tags: dict[str, str] = {}  # their new digests
        self._rebuilds: list[Rebuild] = []
        self._targets: Targets = {}
        self._directories: CheckoutDirectories | None = None
        self._kept_sources: set[str] = set()  # local paths that become no volumes
        self._risks: list[Notice] = []  # set by `apply`

    async def prepare(self, client: Client) -> str:
        """Read the deployed project, and add copies of the local files that nodes lack.

        Returns:
            A sentence if the project was deployed from other files; else nothing.

        Raises:
            InvalidCompose: A bind mount cannot work in this cluster.
        """
        try:
            return await self._prepare(client)
        finally:
            self.notices.report()

    async def _prepare(self, client: Client) -> str:
        name, old_source, lasting = self.loaded.project.name, None, None
        with contextlib.suppress(NotFound):
            response = await client.get_project(name, with_environment=False)
            self._deployed = response.spec
            if response.project is not None and not response.project.is_removing:
                old_source, lasting = response.project.source, response.spec
        if self._deployed is None and self.loaded.is_named_by_directory:
            await refuse_second_project(client, name, self.directory)
        self.notices.recall(old_source)
        await self._use_stored_secrets(client, lasting)
        resolving = resolve_local_mounts(
            client,
            self._output,
            self.notices,
            self.loaded,
            self._deployed,
            self.directory,
            self._selected_services,
            is_recreated=self._recreates_all,
            options=self._options,
            kept_sources=self._kept_sources,
        )
        (loaded, self._directories), self._rebuilds = await run_both(
            resolving, self._find_rebuilds(client)
        )
        if loaded.refusals:
            raise _build_compose_error(loaded.refusals)
        self.loaded = _select_services(self._options, loaded)
        if self._declared_builds:
            from dray.deploy.images.building import fetch_targets
            from dray.deploy.images.published import skip_published_builds

            if not (self._options.build or self._options.no_build or self._options.pull == "never"):
                self.loaded = await skip_published_builds(
                    client, self._output, self.loaded, self._deployed, self._environment
                )
            self._targets = await fetch_targets(client, self.loaded.project, self._deployed)
        deployed = {service.name for service in self._deployed.services} if self._deployed else ()
        self.notices.add(
            await asyncio.to_thread(
                list_container_notices, self.loaded, deployed, self._environment
            )
        )
        self.notices.add(list_open_databases(self._deployed, self.loaded.project))
        self._recreated.update(item.service for item in self._rebuilds)
        self._source_change = describe_source_change(name, old_source, self._source)
        if old_source and self._source_change:
            await asyncio.to_thread(self._compare_sources, old_source, deployed)
        self._source = inherit_remotes(old_source, self._source)
        return self._source_change

    def _compare_sources(self, old: ProjectSource, deployed: Collection[str]) -> None:
        """Decide whether the deployment replaces what other files have deployed; blocks."""
        new, place = self._source, (self.directory, DiskFiles())
        replaced = self._selected_services.intersection(deployed)
        self.replaces_other_source = is_from_elsewhere(old, new, *place) or drops_settings(
            old, new, replaced, *place
        )
        if not self.replaces_other_source:
            spared = {spec.name for spec in self._list_other_services()}
            self._source = inherit_files(old, new, spared, *place)

    def refuse_unmeant_replacement(self) -> None:
        """Refuse to replace a project from other files, if only its directory names it.

        Call it after `prepare`, if no user can be asked.

        Raises:
            FailedPrecondition: The directory may have that name by chance.
        """
        is_unmeant = self.replaces_other_source and self.loaded.is_named_by_directory
        if is_unmeant and not self._options.dry_run:
            name = self.loaded.project.name
            raise FailedPrecondition(
                f"nothing was changed: only the directory says that these files are project {name}",
                hint=f"to replace it, add `-p {name}`, or `name: {name}` to the file",
            )

    async def _find_rebuilds(self, client: Client) -> list[Rebuild]:
        """Return the services whose tag was built anew on their node."""
        if self._deployed is None:
            return []
        names = self._list_scaled_up() if self._options.no_recreate else self._selected_services
        services = (spec for spec in self.loaded.project.services if spec.name in names)

        async def find_own_node() -> str:
            return next(iter((await fetch_cluster_facts(client, None)).local_node_identifiers), "")

        return await find_rebuilds(client, services, self._deployed, find_own_node)

    async def _keep_images(self, client: Client) -> tuple[RunningImage, ...]:
        """Return the images before and after a rebuild, once their nodes have tagged them."""
        if not self._rebuilds or self._options.dry_run:
            return ()
        name = self.loaded.project.name
        return await keep_images(client, name, self._rebuilds, self._output.warn, names_new=True)

    async def _use_stored_secrets(self, client: Client, deployed: ProjectSpec | None) -> None:
        services, filled = self.select_services().project.services, set[str]()
        if lacks_values(self.loaded):
            name, remotes = self.loaded.project.name, self._source.git_remotes
            with contextlib.suppress(Unimplemented):  # a scheduler of wire version 20 keeps none
                listed = await client.list_secrets(name, git_remotes=remotes)
                filled = {secret.key for secret in listed.secrets}
        loaded, notes = use_stored_secrets(self.loaded, deployed, services, filled)
        if loaded.refusals:
            raise _build_compose_error(loaded.refusals)
        self.loaded = loaded
        self.notices.add(Notice(NoticeKind.STORED_SECRET, note.path, str(note)) for note in notes)

    def select_services(self) -> Loaded:
        """Return the project with the selected services and their builds; needs no cluster."""
        return _select_services(self._options, self.loaded)

    @property
    def has_pre_stop(self) -> bool:
        """Whether a deployed service has a `pre_stop` hook; known after `prepare`."""
        services = self._deployed.services if self._deployed else ()
        return any(service.task.container.pre_stop for service in services)

    @property
    def is_first(self) -> bool:
        """Whether the project was not deployed before; known after `prepare`."""
        return self._deployed is None

    @property
    def may_pause(self) -> bool:
        """Whether a build or a question may come between `prepare` and `apply`."""
        return bool(self._declared_builds or self._source_change)

    def build_images(self) -> None:
        """Build and push the images that are missing or asked for; blocks."""
        if not self._declared_builds:
            return
        from dray.deploy.images.building import build_images, use_shared_images

        if self.loaded.builds:
            self.loaded, self._built_images = build_images(
                self._options,
                self._output,
                self.loaded,
                self._environment,
                self._deployed,
                targets=self._targets,
            )
        self.loaded, shared = use_shared_images(
            self._options,
            self._output,
            self.loaded,
            self._declared_builds,
            self._deployed,
            targets=self._targets,
        )
        self._built_images |= shared

    async def apply(
        self,
        client: Client,
        *,
        expects_proxies: bool = False,
        before_write: BeforeWrite | None = None,
    ) -> ApplyProjectResponse:
        """Get the images to the nodes and apply the project, without waiting for its tasks.

        Args:
            expects_proxies: The caller enables ingress afterwards, so its absence is no problem.
            before_write: Gets the services that are recreated, once the nodes have the images and
                the cluster has accepted a dry run.
        """
        output, name = self._output, self.loaded.project.name
        await _warn_about_unresolved_hosts(client, output, self.loaded, expects_proxies)
        for warning in await collect_gap_warnings(client, self.loaded.project):
            output.warn(f"warning: {warning}")
        self._report_lifecycle(self.loaded.project)
        others = self._list_other_services()
        try:
            await self._choose_replacements(client, others)
            project, credentials = await self._send_images_and_directories(client)
            response = await self._write_project(client, project, credentials, before_write)
        except DrayError as error:
            add_source_position(error, self.loaded)
            if not isinstance(error, Unavailable | DeadlineExceeded):  # else it may be stored
                self._risks = []
            raise
        await self._store_moved_tags(client)
        read_ago_s = time.monotonic() - self._read_at_s
        stale = list_stale_file_warnings(name, others, response.services)
        for warning in (*response.header.warnings, *stale):
            output.warn(warning if warning.startswith("note: ") else f"warning: {warning}")
        is_silent = is_enabled(self.loaded.compose_variables, "COMPOSE_IGNORE_ORPHANS")
        orphans = () if is_silent else self.loaded.list_orphans(self._deployed)
        changes = _warn_about_orphans(output, name, response.services, orphans)
        if is_confidential := self.loaded.has_encrypted_variables:
            changes = list(map(hide_values, changes))
        kept = {change.service for change in response.services if change.kind is ChangeKind.KEPT}
        for note in list_backup_notes(
            self._deployed, self.loaded.project, kept, is_confidential=is_confidential
        ):
            output.warn(note)
        self._risks = await self._find_unprotected_databases(client)
        self.report_risks()  # before any wait: the cluster has stored them as reported
        before = None if self._options.dry_run else self._deployed
        replicated = await fetch_changed_replication(client, before, self.loaded.project)
        for note in list_replication_notes(
            self._deployed,
            self.loaded.project,
            is_confidential=is_confidential,
            replicated=replicated,
        ):
            output.warn(note)
        if not self._options.dry_run:
            await warn_about_overwritten_changes(
                client, output, name, changes, read_ago_s, is_confidential=is_confidential
            )
        await self._update_directories(client, self.loaded.project)
        return dataclasses.replace(response, services=tuple(changes))

    def report_risks(self) -> None:
        """Report the databases without a backup that an interrupted or failed `apply` has not."""
        self.notices.add(self._risks)
        self._risks = []
        self.notices.report()

    async def _find_unprotected_databases(self, client: Client) -> list[Notice]:
        project, kept = self.loaded.project, {spec.name for spec in self._list_other_services()}
        protected = await fetch_protected_sources(client, project)
        notices = list(list_unprotected_databases(self._deployed, project, kept, protected))
        if notices and self._options.dry_run and await has_default_backup(client, project.name):
            # The cluster applies its defaults only to what it has stored.
            return [notice for notice in notices if notice.is_deployed is not False]
        return notices

    def _report_lifecycle(self, applied: ProjectSpec) -> None:
        self.notices.add(list_lifecycle_notices(self._deployed, applied, self.loaded.config))
        self.notices.report()

    async def _record_notices(self, client: Client) -> ProjectSource:
        """Return the source to store, with which the next deployment tells what is new."""
        self._risks = await self._find_unprotected_databases(client)
        is_partial = any(
            spec.name in self.loaded.declared_services for spec in self._list_other_services()
        )
        return self.notices.record_in(self._source, self._risks, is_partial=is_partial)

    async def _update_directories(self, client: Client, applied: ProjectSpec) -> None:
        if self._directories is not None:
            await self._directories.update(client, applied)

    async def check_if_overwritten(self, client: Client, response: ApplyProjectResponse) -> bool:
        """Return whether others have changed the services since `apply`, and warn if so."""
        return await warn_if_changed_by_others(
            client,
            self._output,
            self.loaded.project.name,
            response.services,
            is_confidential=self.loaded.has_encrypted_variables,
        )

    async def warn_if_unprotected(self, client: Client, *, wait: bool) -> None:
        """Warn of volumes that lack the replicas or the failover that the files ask for."""
        for warning in await check_protection(client, self.loaded.project, wait=wait):
            self._output.warn(f"warning: {warning}")

    def _list_other_services(self) -> list[ServiceSpec]:
        """Return the deployed services that this deployment leaves alone."""
        removed = self.loaded.list_orphans(self._deployed) if self._removes_orphans else ()
        affected = self._selected_services.union(removed)
        deployed = self._deployed.services if self._deployed else ()
        return [service for service in deployed if service.name not in affected]

    async def _choose_replacements(self, client: Client, others: Sequence[ServiceSpec]) -> None:
        """Adjust the project to the options that keep or replace containers."""
        if self._deployed is None:
            return
        project, replaced = omit_files_of_others(self.loaded.project, others), self._recreated
        if self._options.no_recreate:
            project = await _keep_containers(client, project, self._list_scaled_up())
        elif self._directories is not None:
            replaced = replaced | self._directories.list_outdated_services()
        if not self._recreates_all:
            project = force_replacement(project, self._deployed, replaced)
        self.loaded = dataclasses.replace(self.loaded, project=project)

    def _list_scaled_up(self) -> set[str]:
        """Return the services that are updated despite `--no-recreate`."""
        deployed = self._deployed.services if self._deployed else ()
        return list_scaled_up(deployed, self._options.scale)

    async def _pin_images(
        self, client: Client, stored: Mapping[str, ServiceSpec], credentials: Mapping[str, bytes]
    ) -> ProjectSpec:
        """Return the project with the images that its tags mean."""
        pull, whole = self._options.pull, self.loaded.project
        # These keep their stored images, and a pull goes on waiting for them.
        kept = stored.keys() - self._list_scaled_up() if self._options.no_recreate else ()
        services = tuple(spec for spec in whole.services if spec.name not in kept)
        pins = await fetch_tag_pins(client, whole.name) if any(map(follows_tag, services)) else ()
        project = await pin_images(
            client,
            dataclasses.replace(whole, services=services),
            credentials,
            lambda notice: self.notices.add([notice]),
            pull="missing" if pull == "never" else pull,
            recreated=self._recreated,
            stored=stored,
            tag_pins=pins,
        )
        tags = ProjectTags(pins, stored)
        if pull != "always":
            project = await follow_docker_pulls(client, project, tags, credentials, self.notices)
        if pull == "never":
            built = {build.service for build in self._declared_builds}
            unbuilt = (spec for spec in project.services if spec.name not in built)
            await check_images_are_present(client, project.name, unbuilt, stored)
        self._moved_tags = tags.find_moved_tags(project.services) if pins else {}
        pinned = {spec.name: spec for spec in project.services}
        services = tuple(pinned.get(spec.name, spec) for spec in whole.services)
        return dataclasses.replace(whole, services=services)

    async def _store_moved_tags(self, client: Client) -> None:
        """Store the new meanings that no revision records, as for a run or an unchanged service."""
        if self._moved_tags and not self._options.dry_run:
            await client.set_tag_pins(self.loaded.project.name, self._moved_tags)

    async def _send_images_and_directories(
        self, client: Client
    ) -> tuple[ProjectSpec, Mapping[str, bytes]]:
        """Send images and directories; return the project with pinned images, and the logins."""
        options, output, project = self._options, self._output, self.loaded.project
        registries = {registry_of(spec.task.container.image.reference) for spec in project.services}
        credentials = await asyncio.to_thread(
            read_registry_credentials, registries, self._environment, output.warn
        )
        stored = {spec.name: spec for spec in self._deployed.services} if self._deployed else {}
        if self.may_pause:  # others may have deployed meanwhile
            stored = await fetch_stored_services(client, project.name)
        project = await self._pin_images(client, stored, credentials)
        self.notices.report()
        if not options.dry_run:  # these fail before anything is changed
            if not stored:
                await check_existing_compose_volumes(client, project)
            if self._built_images:
                from dray.deploy.images.image_transfer import send_images

                await send_images(
                    client,
                    self._built_images,
                    output.err,
                    project=project.name,
                    deployed=self._deployed,
                    is_color=output.is_color,
                )
            # Large images may outlast the default timeout, but not a shorter one that a user chose.
            is_hurried = options.timeout_s < DeployOptions().timeout_s
            timeout_s = options.timeout_s if is_hurried else None
            await prepull_images(client, output, project, credentials, timeout_s, stored=stored)
        if self._directories is not None:
            await self._directories.send(client)
        return project, credentials

    async def _write_project(
        self,
        client: Client,
        project: ProjectSpec,
        credentials: Mapping[str, bytes],
        before_write: BeforeWrite | None,
    ) -> ApplyProjectResponse:
        options, output = self._options, self._output
        stopped: dict[str, int] = {}
        if options.no_start:
            project, stopped = hold_idle_services(project, self._deployed)
        orphans = self.loaded.list_orphans(self._deployed)
        is_whole = {spec.name for spec in project.services} >= self.loaded.declared_services
        source = await self._record_notices(client)
        running_images = await self._keep_images(client)

        def write(*, dry_run: bool) -> Awaitable[ApplyProjectResponse]:
            return write_when_ready(
                client,
                output,
                project.name,
                options.timeout_s,
                lambda: client.apply_project(
                    project,
                    Write(
                        dry_run=dry_run,
                        stop_grace_s=options.stop_grace_s,
                        with_risks=options.dry_run,
                        summarizes_risks=options.dry_run and self.notices.is_brief,
                        running_images=running_images,
                    ),
                    remove_absent_services=self._removes_orphans and is_whole,
                    removed=[f"services.{name}" for name in orphans if self._removes_orphans],
                    force_replace=self._recreates_all,
                    registry_credentials=credentials,
                    source=source,
                    orphans=orphans,
                    skip_comparison=options.no_compare,
                    stopped_replicas=stopped,
                    reruns_exited=not options.no_start,
                    spares_migrations=True,
                ),
            )

        if before_write is not None and not options.dry_run:
            await write(dry_run=True)
            await before_write(self._recreated)
            self._read_at_s = time.monotonic()  # what it has changed is no other user's change
        return await write(dry_run=options.dry_run)


async def _keep_containers(
    client: Client, project: ProjectSpec, updated: Collection[str]
) -> ProjectSpec:
    """Return the project for `--no-recreate`; refuse it if it still replaces a running task."""
    project = keep_deployed_services(
        project, (await client.get_project(project.name)).spec or project, updated
    )
    plan = await client.apply_project(project, Write(dry_run=True), resolves_directories=True)
    tasks = (await client.list_tasks(project.name)).tasks
    active = {task.slot.service for task in tasks if not has_ended(task)}.difference(updated)
    for change in plan.services:
        if change.kind is ChangeKind.REPLACED and change.service in active:
            cause = (
                f"{change.changes[0].path} has changed" if change.changes else "its update failed"
            )
            raise FailedPrecondition(
                f"--no-recreate cannot keep the containers of {change.service}: {cause}",
                hint="omit the flag, or name other services with --no-deps",
            )
    return project


def _build_compose_error(problems: Sequence[Problem]) -> InvalidCompose:
    error = InvalidCompose("\n".join(map(str, problems)))
    error.problems = tuple(map(str, problems))
    return error


def _select_services(options: DeployOptions, loaded: Loaded) -> Loaded:
    """Return the project with only the requested services, at the requested scale."""
    project = loaded.project
    if options.services:
        project = select_services(project, options.services, with_dependencies=not options.no_deps)
    builds = order_builds_by_dependency(
        loaded.builds, {service.name for service in project.services}
    )
    return dataclasses.replace(
        loaded, project=apply_scale_overrides(project, options.scale), builds=builds
    )


def add_source_position(error: DrayError, loaded: Loaded) -> None:
    """Prefix the cluster's error with the file and line, if it names a Compose field."""
    error.message = _source_position_prefix(loaded, error.context.get("field", "")) + error.message


def _source_position_prefix(loaded: Loaded, field: str) -> str:
    """Return a field's position in the file as a message prefix; empty if unknown."""
    steps = tuple(field.split("."))
    services: Any = loaded.config.get("services")
    if steps[2:] == ("x-dray", "ingress") and "x-ports" in services[steps[1]]:
        steps = (*steps[:2], "x-ports")  # the equivalent key
    mark = mark_at(loaded.config, steps) if steps[0] else None
    return f"{Position(*mark)}: " if mark and steps[0] in loaded.config else ""


def _warn_about_orphans(
    output: DeployOutput, project: str, changes: Sequence[ServiceChange], orphans: Collection[str]
) -> list[ServiceChange]:
    """Warn of services that the file lacks; return the changes without unselected services."""
    kept = [change for change in changes if change.kind is ChangeKind.KEPT]
    if names := [change.service for change in kept if change.service in orphans]:
        output.warn(
            f"warning: project {project} still has services that the file does not have: "
            f"{', '.join(names)}; they keep running (remove them with --remove-orphans)"
        )
    return [change for change in changes if change not in kept or change.service in orphans]


async def _warn_about_unresolved_hosts(
    client: Client, output: DeployOutput, loaded: Loaded, expects_proxies: bool
) -> None:
    """Warn about host names that do not resolve to the cluster."""
    services = loaded.project.services
    if any(service.dray.ingress for service in services):
        from dray.deploy.host_names import collect_ingress_warnings

        warnings = await collect_ingress_warnings(client, services, expects_proxies=expects_proxies)
        for service, reason in warnings:
            position = _source_position_prefix(loaded, f"services.{service}.x-dray.ingress")
            output.warn(f"warning: {position}{reason}")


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
