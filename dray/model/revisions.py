"""Defines the stored revisions of a service."""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.images import is_sent, project_image_name, reference_for_copied_image, spare_image_name
from dray.model.commits import GitCommit
from dray.model.confinement import Confinement
from dray.model.contents import ContentRef
from dray.model.extensions import SessionAffinity
from dray.model.keys import ServiceKey, ServiceRevision
from dray.model.service import GLOBAL_KINDS, JOB_KINDS, ServiceSpec
from dray.names import RequestId

if TYPE_CHECKING:
    from dray.model.state import TaskSpecEntry


class RevisionOutcome(enum.Enum):
    """Whether a revision of a service served."""

    UNKNOWN = 1
    """An older release of dray stored it, or its tasks were not reported."""
    SERVED = 2
    """The revision was rolled out, and its tasks ran."""
    FAILED = 3
    """The revision's tasks, its update or a job that it depends on failed."""
    NEVER_SERVED = 4
    """The revision was replaced before it was rolled out."""


@dataclass(frozen=True, slots=True)
class SocketUser:
    """A user who has changed a service that mounts Docker's socket.

    Attributes:
        name: The user's name.
        is_admin: The user was an admin then. The role decides who can replace a removed user.
        is_tenant: The user was a tenant then.
    """

    name: str
    is_admin: bool = False
    is_tenant: bool = False


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """One revision in a service's history.

    Attributes:
        project: The project.
        spec: The desired state.
        revision: The revision's number.
        created_unix_s: When the revision was accepted.
        request_id: The request that created it.
        vip: The service's virtual IP; empty with DNSRR.
        reverted_from: The revision that this content was restored from; 0: none.
        by: The user who made it; empty: unknown.
        is_restart: The revision has the content of the one before, and replaces its tasks.
        outcome: Whether the revision served, recorded when the next revision replaced it.
        socket_users: The revision's tasks use Docker's socket with the rights that all of these
            have; empty: those of `by`.
        git_commit: The commit that a sync deployed it from; empty: no sync created it.
        confinement: The restrictions of a tenant's revision. None: the project was not a tenant's
            when the revision was made.
        stopped_replicas: The replicas that it had before `dray stop`; 0: not stopped that way.
        stays_stopped: `dray scale` or its file set it to 0, so `dray start` starts it only by name.
        changed_contents: The paths of the secrets and configs whose new content it brought.
        restarted_revision: Tasks of revisions before this one stop, and start again in their
            containers; 0: none do.
        skips_comparison: The update to it is not compared with the old revision's requests.
        files: The contents of its configs and of its copies of mounted files. An entry without a
            digest stands for a content that an earlier release has not kept.
        creates_container: The service is stopped, but its replicas get containers, as with
            `dray create`.
        release: The project's release that brought the revision's content; 0: unknown.
        commit: The commit that the revision's content was deployed from; None: unknown.
        image_commit: The commit that its image was built from; None: `commit`, or unknown.
    """

    project: str
    spec: ServiceSpec
    revision: ServiceRevision
    created_unix_s: float
    request_id: RequestId
    vip: str = ""
    reverted_from: int = 0
    by: str = ""
    is_restart: bool = False
    outcome: RevisionOutcome = RevisionOutcome.UNKNOWN
    socket_users: tuple[SocketUser, ...] = ()
    git_commit: str = ""
    confinement: Confinement | None = None
    stopped_replicas: int = 0
    stays_stopped: bool = False
    changed_contents: tuple[str, ...] = ()
    restarted_revision: int = 0
    skips_comparison: bool = False
    files: tuple[ContentRef, ...] = ()
    creates_container: bool = False
    release: int = 0
    commit: GitCommit | None = None
    image_commit: GitCommit | None = None

    @property
    def source_commit(self) -> GitCommit | None:
        """The revision's `commit`; an earlier release of dray stored only that of a sync."""
        synced = GitCommit(self.git_commit, has_changes=False) if self.git_commit else None
        return self.commit or (None if self.release else synced)

    @property
    def code_commit(self) -> GitCommit | None:
        """The commit of the code that runs: that of the image's build, else that of the files."""
        return self.image_commit or self.source_commit

    @property
    def has_project_image(self) -> bool:
        """Whether nodes keep its image under `dray.images.project_image_name`."""
        return self.confinement is not None and self.confinement.has_project_image

    @property
    def local_image_names(self) -> tuple[str, ...]:
        """The names under which nodes keep its image: as pulled, and as copied from a node."""
        reference = self.spec.pinned_image.reference
        names = dict.fromkeys((reference, reference_for_copied_image(reference)))
        if self.has_project_image:
            return tuple(project_image_name(self.project, name) for name in names)
        return (*names, spare) if (spare := self.spare_image_name) else tuple(names)

    @property
    def spare_image_name(self) -> str:
        """The name of its image's copies, if nothing else ties them to it; otherwise empty."""
        reference = self.spec.pinned_image.reference
        if self.spec.image_pin is not None or self.has_project_image or is_sent(reference):
            return ""
        return spare_image_name(self.project, reference)

    def awaits_restart(self, task_revision: int) -> bool:
        """Return whether a task of an equivalent revision has yet to be restarted in place."""
        return task_revision < self.restarted_revision

    @property
    def spec_entry(self) -> TaskSpecEntry:
        """What the revision's tasks run, as nodes get it."""
        spec, container = self.spec, self.spec.task.container
        may_name_labels = container.placeholders or container.configs or container.secrets
        from dray.model.state import TaskSpecEntry

        return TaskSpecEntry(
            ServiceKey(self.project, spec.name),
            self.revision,
            spec.pinned_task,
            spec.ports,
            spec.depends_on,
            is_job=spec.mode.kind in JOB_KINDS,
            singleton=spec.dray.singleton,
            client_ip_affinity=spec.dray.session_affinity is SessionAffinity.CLIENT_IP,
            is_global=spec.mode.kind in GLOBAL_KINDS,
            labels=spec.labels if may_name_labels else (),
            sleeps=spec.dray.autoscale is not None and not spec.dray.autoscale.replicas_min,
            confinement=self.confinement,
            prefer_same_zone=spec.dray.prefer_same_zone,
            on_unhealthy=spec.dray.unhealthy_action,
            unavailable_max=spec.dray.unavailable_max,
            has_ingress=bool(spec.dray.ingress),
            is_attached=spec.dray.run is not None and spec.dray.run.is_attached,
            keeps_container=spec.keeps_containers,
            files=self.files,
            creates_container=self.creates_container,
        )
