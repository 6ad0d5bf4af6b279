"""Chooses the image of each service of a deployment. Pure.

A service keeps the image that the project has for its name. That changes only by a build or a pull
which is newer than the release that chose it: on the client's computer if the files build the
image, and otherwise in its registry or on a node. A command on a node also takes whatever image a
user has given the tag there. Only a digest that the registry confirms for the project is pinned,
because a pin also entitles the project to copy the image between nodes. Any other image is
identified by its content, and its nodes keep it under a name that is made from that.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256
from itertools import pairwise
from typing import Final, TypeAlias

from dray.cluster.notices import Notice, NoticeKind
from dray.cluster.platforms import (
    ServiceTargets,
    choose_platforms,
    list_node_platforms,
    normalize_platform,
    restrict_to_platforms,
)
from dray.errors import FailedPrecondition
from dray.images import (
    full_name,
    is_imported,
    is_sent,
    names_registry,
    project_image_name,
    repository_of,
)
from dray.model import (
    ContainerSpec,
    ImageOptions,
    ImagePin,
    PullPolicy,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    TaskTemplate,
)
from dray.names import RequestId
from dray.scheduler.access.core.policy.limits import decide_confinement
from dray.scheduler.commands.core.image_table import (
    NO_PIN,
    ImageTable,
    follows_tag,
    get_digest,
    get_reference,
    get_tag,
    is_same_image,
    read_image,
)
from dray.scheduler.features.images.core.findings import Findings, LookupNeededError
from dray.scheduler.features.images.core.node_tags import (
    NodeTags,
    get_age_s,
    get_content,
    is_only_on_nodes,
)
from dray.scheduler.planning.rollout.advance import target_revision
from dray.scheduler.store.core.releases import list_releases
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import ImageInfo, ImageRequest, LocalBuild, SlotState, TagPin, Task, User
from dray.views.text import abbreviate_commit

FoundImages: TypeAlias = Sequence[tuple[str, ImageInfo]]
"""Images, each with the name of its node."""

_STATES_WITH_IMAGE: Final = (SlotState.RUNNING, SlotState.UNHEALTHY, SlotState.UNKNOWN)


@dataclass(frozen=True, slots=True)
class ChoiceContext:
    """What a choice depends on, beside the lookups.

    Attributes:
        services: Those whose images are chosen, as the files have them.
        now_unix_s: A moment before the lookups, from which all ages are counted back.
        tasks: The project's tasks, with those that have ended.
        targets: The platforms of each service's nodes; needed only for builds and promotions.
        tenant: The caller, if that is a tenant.
        commit: The id of the git commit that is deployed; empty: unknown.
        recreated: Services that exchange the image of an import for the one that its tag names.
        own_node: The node on which the command runs; empty: none, or the caller is a tenant.
    """

    snapshot: Snapshot
    project: str
    services: Sequence[ServiceSpec]
    request: ImageRequest
    now_unix_s: float
    tasks: Sequence[Task] = ()
    targets: Mapping[str, ServiceTargets] = field(default_factory=dict)
    tenant: User | None = None
    commit: str = ""
    recreated: Collection[str] = ()
    is_dry_run: bool = False
    own_node: str = ""


@dataclass(slots=True)
class ImageChoice:
    """The images of a deployment, and what must happen before it is stored.

    Attributes:
        services: The services with their images, by name.
        pins: The project's table afterwards.
        earlier_contents: By service: what its revisions without an identity have run.
        names: The names that nodes must give their images: by name, the image on each node.
        to_build: The images that the client has to build first, as the files name them.
        to_send: Likewise, those that it has to upload or push.
        unfetched: The services whose images must not be expected from a registry.
        pulled: The tags that a flag or a `pull_policy` has pulled, which nodes are to move.
    """

    services: dict[str, ServiceSpec] = field(default_factory=dict)
    pins: tuple[TagPin, ...] = ()
    earlier_contents: dict[str, str] = field(default_factory=dict)
    names: dict[str, dict[str, ImageInfo]] = field(default_factory=dict)
    to_build: list[str] = field(default_factory=list)
    to_send: list[str] = field(default_factory=list)
    unfetched: set[str] = field(default_factory=set)
    pulled: set[str] = field(default_factory=set)
    notices: list[Notice] = field(default_factory=list)


def choose_images(context: ChoiceContext, findings: Findings) -> ImageChoice:
    """Return the images of a deployment.

    Raises:
        LookupNeededError: `findings` has questions; call it again when they are answered.
        FailedPrecondition: A service can get no image, or not the one that was asked for.
    """
    shared, groups = _Shared(context, findings), dict[str, list[ServiceSpec]]()
    requested = list(map(shared.drop_stale_identity, context.services))
    for service in requested:
        if follows_tag(service) and read_image(service) is None:
            groups.setdefault(get_tag(service), []).append(service)
    for tag, services in groups.items():
        with contextlib.suppress(LookupNeededError):  # all names ask their questions together
            _NameChoice(shared, tag, services).choose()
    for tag in sorted(shared.builds.keys() - groups.keys()):
        build = shared.builds[tag]
        if build.is_wanted:
            shared.request_build(build)
        elif context.request.images_from:  # a profile or `dray run` starts it later
            task = TaskTemplate(ContainerSpec(ImageOptions(build.image)))
            with contextlib.suppress(LookupNeededError):  # raised below
                _NameChoice(shared, tag, [ServiceSpec(build.service, task)]).promote_unselected()
    findings.raise_if_asked()
    for service in requested:
        with contextlib.suppress(LookupNeededError):  # raised below
            shared.finish(shared.choice.services.get(service.name, service))
    findings.raise_if_asked()
    shared.choice.pins = shared.table.pins
    return shared.choice


def list_running_ids(tasks: Iterable[Task], service: ServiceSpec) -> set[tuple[str, str]]:
    """Return the node and the image id of each of a service's containers; an id may be unknown.

    A container of another tag, as after a rollback, does not count.
    """

    def rank(task: Task) -> tuple[bool, bool, float]:
        started_unix_s = task.observed.started_unix_s if task.observed else 0.0
        return not task.is_replaced, not task.is_stopping, started_unix_s

    own = (task for task in tasks if task.slot.service == service.name)
    ids = set()
    for task in {task.slot: task for task in sorted(own, key=rank)}.values():
        image_id = task.observed.image_digest if task.observed else ""
        has_image = image_id or task.state in _STATES_WITH_IMAGE
        if has_image and full_name(task.image) == full_name(get_reference(service)):
            ids.add((task.node_name, image_id))
    return ids


class _Shared:
    """What the choices for all image names of a deployment have in common."""

    def __init__(self, context: ChoiceContext, findings: Findings) -> None:
        self.context, self.findings, self.choice = context, findings, ImageChoice()
        self.table = ImageTable(context.snapshot, context.project)
        self.builds = {full_name(build.image): build for build in context.request.builds}
        self.tasks: dict[str, list[Task]] = {}
        for task in context.tasks:
            self.tasks.setdefault(task.slot.service, []).append(task)

    @cached_property
    def source(self) -> ImageTable:
        """The table of the project whose images are promoted."""
        return ImageTable(self.context.snapshot, self.context.request.images_from)

    @cached_property
    def foreign_digests(self) -> set[str]:
        """What dray has pulled for other projects. A node that lacked the tag has it since then."""
        snapshot, digests = self.context.snapshot, set[str]()
        by_users: set[str] = set()
        for project, images in snapshot.tag_pins.items():
            for image in images if project != self.context.project else ():
                digests.update((image.pin.digest, *image.earlier_digests))
                by_users.update([image.pin.digest] if image.is_from_node else ())
        for record in (*snapshot.services.values(), *snapshot.revisions.values()):
            if record.spec.image_pin and record.project != self.context.project:
                digests.add(record.spec.image_pin.digest)
        return digests - by_users

    def list_local_names(self, service: ServiceSpec) -> tuple[str, ...]:
        """Return the names that a service's image would have on the nodes."""
        base, context = self.table.deployed.get(service.name), self.context
        confinement = decide_confinement(service, base, context.tenant, ())
        return ServiceRecord(
            context.project,
            service,
            ServiceRevision(1),
            0.0,
            RequestId(""),
            confinement=confinement,
        ).local_image_names

    def drop_stale_identity(self, service: ServiceSpec) -> ServiceSpec:
        """Return a service that a program has read and changed, without an image that it gives up.

        It keeps the one that it came with unless it names another, or forces an update, which
        Docker's clients do to pick up a build.
        """
        old = record.spec if (record := self.table.deployed.get(service.name)) else None
        identity = service.image_pin, service.image_content
        if old is None or identity != (old.image_pin, old.image_content):
            return service
        if get_reference(old) == get_reference(service) and service.task.force <= old.task.force:
            return service
        return replace(service, image_pin=None, image_content="")

    def note(self, kind: NoticeKind, subject: str, text: str = "", cause: str = "") -> None:
        """Tell the user something."""
        self.choice.notices.append(Notice(kind, subject, text, cause))

    def request_build(self, build: LocalBuild) -> None:
        """Have the client build an image."""
        if self.context.is_dry_run:
            self.note(NoticeKind.PLANNED_BUILD, build.service)
        else:
            self.choice.to_build.append(build.image)

    def finish(self, service: ServiceSpec) -> None:
        """Add a service to the result. A digest in its reference is pinned if it is confirmed."""
        reference, record = get_reference(service), self.table.deployed.get(service.name)
        if "@" in reference and service.image_pin is None and service.takes_pin:
            if record and record.spec.image_pin and get_reference(record.spec) == reference:
                service = replace(service, image_pin=record.spec.image_pin)
            elif (digest := self.findings.resolve(reference)) == reference.partition("@")[2]:
                pin = ImagePin(digest, self.context.now_unix_s, is_adopted=True)
                service = replace(service, image_pin=pin)
        image = service.pinned_image
        is_new = record is None or record.spec.pinned_image.reference != image.reference
        # A node refuses by itself to pull an image whose policy is `never`.
        is_pulled = not is_sent(image.reference) and image.pull_policy is not PullPolicy.NEVER
        is_pulled &= get_tag(service) not in self.builds
        is_forbidden = self.context.request.pull == "never" and is_new and is_pulled
        if is_forbidden and not self.findings.find_holders(self.list_local_names(service))[0]:
            raise _refuse(
                service,
                f"no node has {image.reference}, which --pull never cannot get",
                f"run `dray pull {service.name}` first, or omit the flag",
            )
        self.choice.services[service.name] = service


class _NameChoice:
    """The choice for the services of a deployment whose images have one name."""

    def __init__(self, shared: _Shared, tag: str, services: Sequence[ServiceSpec]) -> None:
        self._shared, self._tag, self._services = shared, tag, services
        self._context, self._findings, self._table = shared.context, shared.findings, shared.table
        self._build, self._reference = shared.builds.get(tag), get_reference(services[0])
        self._now_unix_s = self._context.now_unix_s
        policies = {service.task.container.image.pull_policy for service in services}
        self._may_pull = policies != {PullPolicy.NEVER}
        self._prefers_nodes = policies <= {PullPolicy.MISSING, PullPolicy.NEVER}
        # A tenant sees the nodes' own tags only with an allowance.
        self._sees_nodes = shared.list_local_names(services[0])[0] == self._reference
        self._own_node = self._context.own_node if self._sees_nodes else ""
        self._node_tags = NodeTags(
            self._table, self._findings, self._reference, self._own_node, self._now_unix_s
        )
        self._images: dict[str, TagPin] = {}  # by service
        self._unidentified: set[str] = set()  # services that are deployed with the plain tag
        self._adopting: set[str] = set()  # those of them that have their image already
        self._renamed: set[str] = set()  # services whose stored name for the image does not hold
        self._lost: set[str] = set()  # deployed services whose image no node has any more
        self._is_build_pending = False
        self._holders: dict[str, dict[str, ImageInfo]] = {}  # by content that gets a name

    def choose(self) -> None:
        """Add the services to the result, and their image to the table."""
        for service in self._services:
            if image := self._find_current(service):
                self._images[service.name] = image
        if not self._promote():
            if new := self._find_new_image():
                self._move(new)
            else:
                self._fill_gaps()
        for service in self._services:
            image = self._images.get(service.name)
            if image is None and service.name in self._lost:
                self._refuse_lost_image(service)
            deployed = self._restrict(self._deploy(service, image), image) if image else service
            self._shared.choice.services[service.name] = deployed
            self._keep_content(deployed, deployed.image_content)
        self._record_meaning()
        self._note_unused_tag()

    def _find_new_image(self) -> TagPin | None:
        """Return the image of a build or a pull that the services are to get."""
        build, is_known = self._build, bool(self._images)
        if build is not None:
            if new := self._choose_build(build):
                return new
            is_built = any(image.reference or image.content for image in self._images.values())
            if is_built or self._is_build_pending:
                return self._adopt_running_images()
        new = self._pull() if self._is_pull_due() else None
        new = new or self._adopt_running_images()
        if new is None and build is None and (image := self._find_users_image()):
            return self._take_own_image(image)
        is_known |= self._table.find_meaning(self._tag) in self._images.values()
        return new or (self._find_newer_on_nodes() if is_known and build is None else None)

    def _move(self, image: TagPin) -> None:
        """Give all services a new image. The time of the choice stays if that changes nothing."""
        meaning = self._table.find_meaning(self._tag)
        images = [
            self._table.find_next_image(spec) for spec in self._table.list_followers(self._tag)
        ]
        is_same = all(is_same_image(image, other) for other in (meaning, *images))
        if meaning is not None and is_same and not self._renamed:
            image = replace(
                meaning,
                content=meaning.content or image.content,
                platforms=image.platforms or meaning.platforms,
                commit=image.commit or meaning.commit,
            )
        else:
            image = replace(image, chosen_unix_s=self._now_unix_s)
        self._table.move(image)
        self._images = {service.name: image for service in self._services}
        self._adopting.clear()

    def _fill_gaps(self) -> None:
        """Give the services that are new to the name what it means, or find that out."""
        lacking = [
            service.name
            for service in self._services
            if service.name not in self._images and service.name not in self._unidentified
        ]
        image = next(iter(self._images.values()), None) if lacking else None
        if lacking and image is None and (image := self._resolve()):
            self._table.define(replace(image, chosen_unix_s=self._now_unix_s))
        self._images |= dict.fromkeys(lacking, image) if image else {}

    def _refuse_lost_image(self, service: ServiceSpec) -> None:
        """Refuse a service that would keep its revision, and wait for an image that is gone."""
        if service.is_stopped or self._is_build_pending or self._find_tags():
            return
        reason = f"no node has {self._reference} any more"
        if self._may_pull:
            problem = self._findings.describe_registry_error(self._reference)
            reason += f", and it cannot be pulled: {problem}"
        raise _refuse(service, reason, "build or load it on a node, or correct `image:`")

    # --- what the project has ---

    def _find_current(self, service: ServiceSpec) -> TagPin | None:
        """Return the image that the project has for a service, unless it cannot be used."""
        image, deployed = self._table.find_next_image(service), self._table.find_deployed(service)
        if image is None:
            self._unidentified.update([service.name] if deployed else ())
            return None
        if image.reference and not self._may_use_name(service, image.reference):
            self._renamed.add(service.name)
            return TagPin(self._tag, image.pin) if image.pin.digest else None
        tasks = self._shared.tasks.get(service.name, ())
        is_running = any(task.state in _STATES_WITH_IMAGE for task in tasks)
        if get_digest(image) or (is_running and is_same_image(image, read_image(deployed))):
            return image
        named = _with_image(service, image)
        holders, is_lost = self._findings.find_holders(self._shared.list_local_names(named))
        if not holders and is_same_image(image, self._read_local_image()):
            is_lost = True  # a node that is away may have it, but the client can send it again
        elif is_lost and deployed is not None:
            name = named.pinned_image.reference
            if self._findings.may_be_saved(service.name, name):
                return image
            text = (
                f"no node has {name} any more, so {service.name} gets the image that the file names"
            )
            self._shared.note(NoticeKind.STALE_IMAGE, name, text)
            self._lost.add(service.name)
        self._renamed.update([service.name] if is_lost else ())
        return None if is_lost else image

    def _may_use_name(self, service: ServiceSpec, reference: str) -> bool:
        """Return whether the name that a build or an import gave an image still applies."""
        if not is_imported(reference):
            return self._build is not None
        pull = self._context.request.pull
        if pull != "always" and self._prefers_nodes and service.name not in self._context.recreated:
            return True
        if (pull == "always" and self._may_pull) or self._build or self._find_tags():
            return False
        # A prune may have removed the tag. Only another image replaces the deployed one.
        text = f"{service.name} keeps its image, since no node has reported {self._reference}"
        if self._may_pull and pull != "never":
            if self._findings.resolve(self._reference):
                return False
            problem = self._findings.describe_registry_error(self._reference)
            text += f", and it cannot be pulled: {problem}"
        self._shared.note(NoticeKind.STALE_IMAGE, self._reference, text)
        return True

    def _is_newer(self, age_s: float | None) -> bool:
        """Return whether something has happened since a release chose the project's image."""
        chosen_age_s = self._now_unix_s - self._table.find_choice_unix_s(self._tag)
        return age_s is not None and 0 <= age_s < chosen_age_s

    # --- builds ---

    def _read_local_image(self) -> TagPin | None:
        """Return the image that the client's Docker has under the name."""
        build = self._build
        if build is None or not build.reference or self._context.request.images_from:
            return None
        return TagPin(
            self._tag,
            NO_PIN,
            reference=build.reference,
            content=build.content,
            platforms=build.platforms,
            commit=self._context.commit,
        )

    def _choose_build(self, build: LocalBuild) -> TagPin | None:
        """Return the client's image if it is to be deployed; else ask for any needed build."""
        local, meaning = self._read_local_image(), self._table.find_meaning(self._tag)
        is_removed = build.may_build and local is None and self._node_tags.is_removed_by_user()
        if build.is_wanted or is_removed:
            self._request_build(build)
            return None
        is_first = meaning is None and not self._unidentified
        is_lacking = not (self._images or self._unidentified)
        if (
            is_lacking
            and not (build.is_built or build.is_sent)
            and self._is_published(build, local)
        ):
            return None
        is_lost = is_same_image(local, meaning) and not self._images
        is_in_use = all(is_same_image(local, self._images.get(s.name)) for s in self._services)
        tagged = self._find_users_image()  # the client's Docker may be another one than its node's
        is_tagged = tagged is not None and get_content(tagged) == build.content
        is_newer = (is_tagged or self._is_newer(build.age_s)) and not is_in_use
        if local and (build.is_built or is_first or is_lost or is_newer):
            if self._needs_other_platform(build, local, f"the local {build.image}"):
                return None
            if is_first and not build.is_built:
                self._note_build_before_revert(build)
            return local if is_in_use else self._send(build, local)
        if is_lacking:
            self._require_build(build)
        elif image := next(iter(self._images.values()), None):
            if local and is_same_image(local, image) and not image.platforms:
                image = replace(image, platforms=local.platforms)  # earlier releases stored none
            if not self._needs_other_platform(build, image, f"the image of {build.service}"):
                self._note_kept_image(build, image, local)
        return None

    def _note_build_before_revert(self, build: LocalBuild) -> None:
        """Warn of a first image that may be of a reverted release; the project has no other."""
        releases = list_releases(self._context.snapshot, self._context.project)
        reverts = (later for later, earlier in pairwise(releases) if earlier.is_reverted)
        revert = next(reverts, None)
        if revert and (build.age_s or 0.0) > self._now_unix_s - revert.created_unix_s:
            text = (
                f"{build.service} gets this computer's {build.image}, which is older than the last "
                f"revert (release {revert.number}); --build builds a new one"
            )
            self._shared.note(NoticeKind.STALE_IMAGE, build.image, text)

    def _is_published(self, build: LocalBuild, local: TagPin | None) -> bool:
        """Return whether the nodes can pull an image in place of its first build, as Compose does.

        Many projects have `build` beside the name of their published image. Building it would end
        in a push to a repository that the user cannot write to, or should not.
        """
        may_pull = self._may_pull and build.may_pull and self._context.request.pull != "never"
        if not (may_pull and names_registry(build.image)):
            return False
        digest = self._findings.resolve(self._reference)
        if not digest or (local is not None and get_digest(local) != digest):
            return False
        if build.may_build:
            self._shared.note(NoticeKind.PUBLISHED_IMAGE, build.service)
        return True

    def _send(self, build: LocalBuild, local: TagPin) -> TagPin:
        """Have the client upload or push its image, unless it has, or the registry has it."""
        is_pushed = "@" in local.reference and bool(self._findings.resolve(local.reference))
        if not (build.is_sent or is_pushed or self._context.is_dry_run):
            self._shared.choice.to_send.append(build.image)
        return local

    def _require_build(self, build: LocalBuild) -> None:
        """Have the client build an image that the project lacks, if that is allowed."""
        service, source = self._services[0], self._context.request.images_from
        if source:
            raise _refuse(
                service,
                f"{service.name} needs a build, and project {source} has no such service",
                f"deploy it in {source} first, or name the other services",
            )
        if build.may_build:
            self._request_build(build)
        elif not build.may_pull and not self._find_tags():
            raise _refuse(
                service,
                f"the image of {build.service} has to be built, and this command does not build it",
                "omit --no-build, or name an image in a registry with `image:`",
            )

    def _needs_other_platform(self, build: LocalBuild, image: TagPin, subject: str) -> bool:
        """Return whether an image is to be built again for its services' nodes, and ask for it."""
        users = [self._context.targets.get(s.name, ServiceTargets()) for s in self._services]
        has_platform = any(service.task.container.image.platform for service in self._services)
        is_emulated = any(user.running and user.is_unrestricted(image.reference) for user in users)
        if not (build.may_build and image.platforms) or (is_emulated and not has_platform):
            return False
        fitting = list_node_platforms(image.platforms)
        if build.wanted_platforms:
            missing = frozenset(map(normalize_platform, build.wanted_platforms)) - fitting
        else:
            best = choose_platforms(users)
            missing = frozenset() if best & fitting else best
        if missing:
            has, needs = ", ".join(image.platforms), ", ".join(sorted(missing))
            text = f"{subject} is for {has}, and needs a build for {needs}"
            self._shared.note(NoticeKind.KEPT_IMAGE, build.image, text)
            self._request_build(build)
        return bool(missing)

    def _note_kept_image(self, build: LocalBuild, image: TagPin, local: TagPin | None) -> None:
        """Tell a user who may expect another image why a service keeps its own."""
        commit, origin = self._context.commit, ""
        if image.commit and image.commit != commit:
            origin = f", from commit {abbreviate_commit(image.commit)}"
        is_foreign = not is_same_image(local, image) and not (commit and image.commit == commit)
        if local is not None and not is_same_image(local, image):
            origin += ", which was deployed after this computer got its own"
        is_built = bool(image.reference or image.content)
        is_asked = self._context.is_dry_run or self._context.request.images_from
        if is_asked or (build.may_build and is_built and (origin or is_foreign)):
            self._shared.note(NoticeKind.KEPT_IMAGE, build.service, cause=origin)

    def _restrict(self, service: ServiceSpec, image: TagPin) -> ServiceSpec:
        """Return a service that runs only on the nodes of its image's platforms."""
        if not image.platforms or self._is_build_pending:
            return service
        targets = self._context.targets.get(service.name, ServiceTargets())
        service, warning = restrict_to_platforms(service, image.platforms, targets)
        if warning:
            self._shared.note(NoticeKind.STALE_IMAGE, service.name, warning)
        return service

    def _request_build(self, build: LocalBuild) -> None:
        self._is_build_pending = True
        self._shared.request_build(build)

    # --- registries ---

    def _is_pull_due(self) -> bool:
        """Return whether a flag or a service's `pull_policy` asks what the tag names now."""
        pull = self._context.request.pull
        if pull != "never" and self._may_pull and self._node_tags.is_removed_by_user():
            return True
        if pull:
            return pull == "always" and self._may_pull
        for service in self._services:
            options = service.task.container.image
            if image := self._images.get(service.name):
                age_s = self._now_unix_s - (image.pin.resolved_unix_s or image.chosen_unix_s)
                is_old = age_s > options.pull_refresh_after_s
                policy = options.pull_policy
                if policy is PullPolicy.ALWAYS or (policy is PullPolicy.REFRESH and is_old):
                    return True
        return False

    def _pull(self) -> TagPin | None:
        """Return the image that the tag names in its registry."""
        if digest := self._findings.resolve(self._reference):
            self._shared.choice.pulled.update([self._tag] if self._sees_nodes else ())
            return TagPin(self._tag, ImagePin(digest, self._now_unix_s))
        is_pinned = any(image.pin.digest for image in self._images.values())
        tags = () if is_pinned else [image for _, image in self._find_tags()]
        is_kept = bool(self._images) and not (is_pinned or tags or names_registry(self._reference))
        if not (is_kept or is_only_on_nodes(self._reference, tags)):
            problem = self._findings.describe_registry_error(self._reference)
            text = f"cannot check for a newer {self._reference}: {problem}"
            if self._context.request.pull == "always":
                hint = "log in with `docker login`, retry, or omit --pull"
                raise _refuse(self._services[0], text, hint)
            self._shared.note(NoticeKind.STALE_IMAGE, self._reference, text)
        return None

    def _resolve(self) -> TagPin | None:
        """Return the image of a name that is new to the project."""
        if self._is_build_pending:
            return None
        if (own := self._node_tags.find_own()) and own.image_id:
            return (None if self._prefers_nodes else self._pull()) or self._take_own_image(own)
        tags, reference = self._find_tags(), self._reference
        is_everywhere = bool(tags) and len(tags) == len(self._findings.find_images([reference]))
        if self._may_pull and not (is_everywhere and self._prefers_nodes and self._is_built(tags)):
            if digest := self._findings.resolve(reference):
                return TagPin(self._tag, ImagePin(digest, self._now_unix_s))
            # An image on some nodes may be another project's private one, which must not spread.
            if not (is_everywhere or is_only_on_nodes(reference, (image for _, image in tags))):
                cause = self._findings.describe_registry_error(reference)
                self._shared.note(NoticeKind.UNKNOWN_DIGEST, reference, cause=cause)
                self._shared.choice.unfetched.update(s.name for s in self._services if tags)
                return None
        if not self._agree(tags):
            text = f"the nodes have different images for {reference}; all get that of {tags[0][0]}"
            self._shared.note(NoticeKind.NODE_IMAGE, reference, text)
        return self._identify(tags) if tags else None

    def _is_built(self, images: FoundImages) -> bool:
        """Return whether nodes have images that the registry's must not displace."""
        if not any(image.digests for _, image in images):
            return True
        # With containerd's store a built image has a digest too, which its registry does not know.
        has_own_digests = all(image.digests == (image.image_id,) for _, image in images)
        return has_own_digests and not self._findings.confirm_digest(
            self._reference, images[0][1].digests
        )

    # --- the node on which the command runs ---

    def _find_users_image(self) -> ImageInfo | None:
        """Return the image that a user has put under the name there since the project's choice."""
        own = self._node_tags.find_own()
        if own is None or not own.image_id or self._table.find_meaning(self._tag) is None:
            return None
        takeover = self._context.snapshot.takeovers.get(self._context.project)
        is_set = self._node_tags.is_set_by_user(own, takeover, is_foreign=self._is_foreign(own))
        return own if is_set else None

    def _is_own_image(self, image: TagPin, own: ImageInfo) -> bool:
        """Return whether one of the project's images is the one that the tag names there."""
        if get_digest(image) in own.digests or image.content == get_content(own):
            return True
        copies = self._find_copies(image, [self._own_node])
        return any(get_content(copy) == get_content(own) for _, copy in copies)

    def _take_own_image(self, own: ImageInfo) -> TagPin:
        """Return the identity of the image that the tag names there."""
        meaning = self._table.find_meaning(self._tag)
        if meaning is not None and not self._renamed and self._is_own_image(meaning, own):
            return meaning
        digests = own.digests if self._may_pull else ()
        if digest := self._findings.confirm_digest(self._reference, digests):
            return TagPin(self._tag, ImagePin(digest, self._now_unix_s), is_from_node=True)
        copies = self._find_copies(meaning) if meaning else ()  # for the other platforms
        return self._identify([(self._own_node, own), *copies, *self._find_tags()])

    def _note_unused_tag(self) -> None:
        """Warn a user on a node whose tag names another image than the project's."""
        meaning = self._table.find_meaning(self._tag)
        if self._build or meaning is None or meaning.chosen_unix_s == self._now_unix_s:
            return
        own = None if self._tag in self._shared.choice.pulled else self._node_tags.find_own()
        if own and own.image_id and not self._is_own_image(meaning, own):
            self._note_other_image(meaning, self._own_node, own)

    # --- nodes ---

    def _find_tags(self, nodes: Iterable[str] | None = None) -> FoundImages:
        """Return the images that nodes have under the name, the newest first."""
        found = self._findings.find_images([self._reference], nodes) if self._sees_nodes else {}
        present = [(node, image) for node, image in found.items() if image.image_id]
        return sorted(present, key=lambda item: get_age_s(item[1]))

    def _agree(self, images: FoundImages) -> bool:
        """Return whether the nodes of each platform have one image."""
        pairs = {(self._findings.platforms[node], get_content(image)) for node, image in images}
        return len(pairs) == len(dict(pairs))

    def _identify(self, images: FoundImages) -> TagPin:
        """Return the identity of the first image of each platform, and remember who has them."""
        platforms, chosen = self._findings.platforms, dict[str, str]()
        for node, image in images:
            chosen.setdefault(platforms[node], get_content(image))
        content, *others = contents = sorted(set(chosen.values()))
        if others:  # one name covers them all, as the index of a registry does
            content = f"sha256:{sha256(' '.join(contents).encode()).hexdigest()}"
        self._holders.setdefault(content, {}).update(
            item for item in images if get_content(item[1]) == chosen[platforms[item[0]]]
        )
        return TagPin(self._tag, NO_PIN, content=content)

    def _keep_content(self, service: ServiceSpec, content: str) -> None:
        """Have the nodes keep an image that has just been identified."""
        if content in self._holders:
            kept = replace(service, image_pin=None, image_content=content)
            name = self._shared.list_local_names(kept)[0]
            self._shared.choice.names[name] = self._holders[content]

    def _find_copies(self, image: TagPin, nodes: Iterable[str] | None = None) -> FoundImages:
        """Return one of the project's images as nodes have it."""
        names = self._shared.list_local_names(_with_image(self._services[0], image))
        found = self._findings.find_images(names, nodes)
        return [(node, copy) for node, copy in found.items() if copy.image_id]

    def _list_other_tags(self, image: TagPin) -> dict[str, ImageInfo]:
        """Return the nodes' tags that name neither the given image nor a known digest."""
        known = set(self._table.list_known_digests(self._tag))
        others = {
            node: tagged
            for node, tagged in self._find_tags()
            if known.isdisjoint(tagged.digests) and get_content(tagged) != image.content
        }
        copies = {node: get_content(copy) for node, copy in self._find_copies(image, others)}
        return {node: one for node, one in others.items() if get_content(one) != copies.get(node)}

    def _find_newer_on_nodes(self) -> TagPin | None:
        """Return the image of a `docker build`, `load` or `pull` on a node since the choice."""
        meaning = self._table.find_meaning(self._tag)
        if meaning is None:
            return None
        others: dict[str, ImageInfo] = {}
        for image in dict.fromkeys(self._images.values()):
            others |= self._list_other_tags(image)
        moved = {
            node
            for node, image in self._list_other_tags(meaning).items()
            if self._node_tags.has_moved_since_choice(node, image) and not self._is_foreign(image)
        }
        newer = [
            (node, image)
            for node, image in self._find_tags()
            if node in moved or (node in others and self._is_new_on_node(meaning, image))
        ]
        digests = newer[0][1].digests if newer and self._may_pull else ()
        if digest := self._findings.confirm_digest(self._reference, digests):
            return TagPin(self._tag, ImagePin(digest, self._now_unix_s), is_from_node=True)
        if newer and not (meaning.pin.digest and set(digests) - {newer[0][1].image_id}):
            return self._identify([*newer, *self._find_copies(meaning), *self._find_tags()])
        if others and (newer or len(others) == len(self._find_tags())):
            self._note_other_image(meaning, *(newer[0] if newer else next(iter(others.items()))))
        return None

    def _note_other_image(self, meaning: TagPin, node: str, other: ImageInfo) -> None:
        fact = f"{self._reference} on {node} is another image than the project's"
        advice = "it is older than the release that chose that one"
        if meaning.pin.digest:
            advice = "`dray pull` gets the registry's newest one for the next deployment"
        text = f"{fact}, and is not used; {advice}"
        self._shared.note(NoticeKind.NODE_IMAGE, f"{self._tag} {other.image_id}", text)

    def _is_foreign(self, image: ImageInfo) -> bool:
        """Return whether dray has pulled an image for another project."""
        return bool(image.digests) and not self._shared.foreign_digests.isdisjoint(image.digests)

    def _is_new_on_node(self, meaning: TagPin, image: ImageInfo) -> bool:
        """Return whether a user has given a node an image since the project's was chosen."""
        if meaning.pin.digest and not meaning.chosen_unix_s:
            return False  # an earlier release has pinned it, and may have ignored this image
        if self._is_foreign(image):
            return False
        if self._is_newer(get_age_s(image)):
            return True
        # The classic store records no time for a pull. The project would know an earlier one.
        is_undated = image.tag_age_s is None and bool(image.digests) and self._may_pull
        return is_undated and self._findings.resolve(self._reference) in image.digests

    def _record_meaning(self) -> None:
        """Store the time of the choice, and what the tag names on the nodes."""
        meaning = self._table.find_meaning(self._tag) or next(iter(self._images.values()), None)
        if meaning is None:
            return
        if not meaning.chosen_unix_s:
            is_dated = bool(meaning.reference or self._build)
            chosen_unix_s = self._table.find_choice_unix_s(self._tag) if is_dated else 0.0
            meaning = replace(meaning, chosen_unix_s=chosen_unix_s or self._now_unix_s)
        if not self._sees_nodes:
            self._table.define(meaning)
            return
        if self._build is not None:  # a node's tag replaces a build only in a command on that node
            found, digests = self._node_tags.find_tracked(), []
        else:  # what the nodes have now is older than this deployment
            found = self._findings.find_images([self._reference])
            digests = [digest for image in found.values() for digest in image.digests]
        self._table.define(meaning, digests if meaning.pin.digest else ())
        self._node_tags.record(found)

    # --- services that were deployed without an identity ---

    def _find_running(self, service: ServiceSpec) -> FoundImages | None:
        """Return the images of a service's containers; None: a node has not reported its own."""
        ids = list_running_ids(self._shared.tasks.get(service.name, ()), service)
        found = self._findings.find_by_ids(self._reference, ids)
        running = [(node, image) for node, image in found if image is not None]
        return running if len(running) == len(found) else None

    def _adopt_running_images(self) -> TagPin | None:
        """Identify what services run; return the image that has replaced it under their tag."""
        rebuilt: list[tuple[str, ImageInfo]] = []
        for service in (spec for spec in self._services if spec.name in self._unidentified):
            running, meaning = self._find_running(service), self._table.find_meaning(self._tag)
            if running is None:
                cause = f"a node of {service.name} did not report its image"
                self._shared.note(NoticeKind.UNKNOWN_DIGEST, self._reference, cause=cause)
                continue
            in_use = running or self._find_tags()
            tags = dict(self._find_tags({node for node, _ in running}))
            moved = [
                n for n, image in running if get_content(tags.get(n, image)) != get_content(image)
            ]
            # An older scheduler drops a revision's content, but the table may still have it.
            content = meaning.content if meaning and not meaning.reference else ""
            if content and all(get_content(image) == content for _, image in running):
                image: TagPin | None = meaning
            elif digest := self._confirm_shared_digest(in_use):
                image = TagPin(self._tag, ImagePin(digest, self._now_unix_s))
            elif moved:
                rebuilt += [(node, tags[node]) for node in moved]
                continue
            else:
                image = self._identify_if_agreed(service, in_use) if in_use else self._resolve()
            if image is not None:
                self._images[service.name] = image
                self._adopting.add(service.name)
        rebuilt.sort(key=lambda item: get_age_s(item[1]))
        return self._identify([*rebuilt, *self._find_tags()]) if rebuilt else None

    def _confirm_shared_digest(self, images: FoundImages) -> str:
        if not (images and self._may_pull):
            return ""
        shared = set.intersection(*(set(image.digests) for _, image in images))
        return self._findings.confirm_digest(self._reference, shared)

    def _identify_if_agreed(self, service: ServiceSpec, images: FoundImages) -> TagPin | None:
        if self._agree(images):
            return self._identify(images) if self._sees_nodes else None
        text = (
            f"the nodes of {service.name} have different images for {self._reference}; "
            "`dray up --pull`, or a new build on one of them, gives all tasks the same one"
        )
        self._shared.note(NoticeKind.STALE_IMAGE, self._reference, text)
        return None

    # --- revisions ---

    def _deploy(self, service: ServiceSpec, image: TagPin) -> ServiceSpec:
        """Return a service with an image, in a form that keeps the containers which have it."""
        new, old = _with_image(service, image), self._table.find_deployed(service)
        if old is None or service.name in self._renamed:
            return new
        if (had := read_image(old)) is None:
            return self._give_identity(new, old)
        if is_same_image(had, image):
            kept = _with_image(service, had)
            return replace(kept, image_pin=old.image_pin, image_content=old.image_content)
        if new.image_pin and had.content and not had.pin.digest:
            copies = [copy for _, copy in self._find_copies(had) if copy.digests]
            if any(new.image_pin.digest in copy.digests for copy in copies):
                pin = replace(new.image_pin, is_adopted=True)
                return replace(new, image_pin=pin, image_content=had.content)
        return new

    def _give_identity(self, new: ServiceSpec, old: ServiceSpec) -> ServiceSpec:
        """Return the first revision of a service with an identity."""
        is_adopting = new.name in self._adopting
        running = () if is_adopting else self._find_running(old)
        if pin := new.image_pin:
            in_use = () if is_adopting or running is None else running or self._find_tags()
            is_in_use = running is not None and all(pin.digest in i.digests for _, i in in_use)
            return replace(new, image_pin=replace(pin, is_adopted=is_in_use))
        earlier = new.image_content if is_adopting else ""  # as a completed migration has none
        if running and self._agree(running) and self._sees_nodes:
            earlier = self._identify(running).content
            self._keep_content(old, earlier)
        if earlier:
            self._shared.choice.earlier_contents[new.name] = earlier
        if earlier and earlier == new.image_content:
            return new
        # A revision without a content agrees with any, so only this replaces its containers.
        return replace(new, task=replace(new.task, force=max(new.task.force, old.task.force + 1)))

    # --- promotion ---

    def promote_unselected(self) -> None:
        """Put the other project's image into the table, if it still has one."""
        with contextlib.suppress(FailedPrecondition):  # a later run finds its own image
            if self._promote():
                service = self._services[0]
                self._keep_content(service, self._images[service.name].content)

    def _promote(self) -> bool:
        """Give the services the images of their namesakes in another project; return if any has."""
        if not self._context.request.images_from:
            return False
        found = {service.name: self._find_counterpart(service) for service in self._services}
        images = {name: image for name, image in found.items() if image is not None}
        if images:
            self._move(first := next(iter(images.values())))
            self._shared.choice.unfetched.update(found)
            for name, image in images.items():
                if not is_same_image(image, first):
                    self._images[name] = image
                    self._table.assign(name, image)
        return bool(images)

    def _find_counterpart(self, service: ServiceSpec) -> TagPin | None:
        """Return the image that a service's namesake runs, under the service's own image name."""
        snapshot, table = self._context.snapshot, self._shared.source
        source = self._context.request.images_from
        if record := table.deployed.get(service.name):
            key = ServiceKey(source, service.name)
            running = target_revision(record, snapshot.rollouts.get(key))  # as after a rollback
            record = snapshot.service_revision(key, running) or record
            image, names = read_image(record.spec), record.local_image_names
        elif self._build is not None and (
            image := table.find_meaning(full_name(f"{source}-{service.name}"))
            or table.find_meaning(self._tag)
        ):
            task = TaskTemplate(ContainerSpec(ImageOptions(image.tag)))
            name = _with_image(ServiceSpec(service.name, task), image).pinned_image.reference
            names = (project_image_name(source, name), *([] if self._context.tenant else [name]))
        else:
            return None
        holders = self._findings.find_holders(names)[0] if image else {}
        digest = get_digest(image) if image else ""
        is_pinned = image and digest and repository_of(image.tag) == repository_of(self._tag)
        if image is None or not (holders or is_pinned):
            raise _refuse(
                service,
                f"no ready node is known to have the image of {source}/{service.name}",
                f"run `dray up` for project {source} first",
            )
        if self._build is None and image.tag != self._tag:
            text = f"{service.name} gets {image.tag} from {source}, although it names {self._tag}"
            self._shared.note(NoticeKind.STALE_IMAGE, service.name, text)
        meaning = table.find_meaning(image.tag)
        commit = meaning.commit if meaning and is_same_image(image, meaning) else ""
        if not is_pinned:
            copy = self._identify(list(holders.items()))
            return replace(copy, platforms=image.platforms, commit=commit)
        pinned = TagPin(self._tag, ImagePin(digest, self._now_unix_s), commit=commit)
        name = self._shared.list_local_names(_with_image(service, pinned))[-1]
        if holders and name not in names:  # one of the projects has a namespace of its own
            self._shared.choice.names[name] = holders
        return pinned


def _with_image(service: ServiceSpec, image: TagPin) -> ServiceSpec:
    """Return a service of a file with one of the project's images."""
    if not image.reference:
        pin = image.pin if image.pin.digest else None
        return replace(service, image_pin=pin, image_content="" if pin else image.content)
    options = replace(service.task.container.image, reference=image.reference)
    if is_sent(image.reference):  # there is nowhere to pull it from
        options = replace(options, pull_policy=PullPolicy.MISSING)
    task = replace(service.task, container=replace(service.task.container, image=options))
    return replace(service, task=task, image_pin=None, image_content="")


def _refuse(service: ServiceSpec, reason: str, hint: str) -> FailedPrecondition:
    context = {"field": f"services.{service.name}.image"}
    return FailedPrecondition(f"{reason}; nothing was changed", hint=hint, context=context)
