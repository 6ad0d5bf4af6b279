"""Defines when and how a project's volumes and bind mounts are backed up (`x-dray.backup`)."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from dray.model.container import Hook, MountKind
from dray.model.extensions import ONLY_BY_HAND
from dray.model.retention import DEFAULT_KEEP_COUNT, Retention, resolve_retention
from dray.model.service import JOB_KINDS, ServiceSpec


@dataclass(frozen=True, slots=True)
class BackupPolicy:
    """The scheduled backup of one named volume or bind mount.

    It belongs to the project and not to a service, so that changing it replaces no task.

    Attributes:
        volume: The key under `volumes:`, or a bind mount's source, which starts with "/".
        target: The name of the backup target (`to`); empty: see `is_opt_out`.
        schedule: When backups start, in the form of a job's schedule; "never": only on request.
            The cluster stores shorthands such as "@daily" as cron fields.
        timezone: IANA time zone of `schedule`, `verify` and `keep_tiers`; empty: UTC.
        keep: How many of the newest scheduled backups are kept, 1 to 1,000. With 14, the default
            tiers keep a year of older ones too; with 1,000, every monthly one stays as well.
        verify: When the newest backup is restored and checked; "never": only on request. Empty: it
            is read once a week, and no container is started on it.
        pause_s: The longest time for which writers may be frozen (`pause`), 0.1 to 300.
        is_consistent: Whether the backup shows a single moment. False: the files are read in place,
            with no pause and no local copy.
        service: The service whose container runs the hooks and the health check; empty: the only
            long-running service that mounts the volume.
        before: Runs before the files are read.
        after: Runs after the files were read.
        hook_timeout_s: Timeout of each hook.
        keep_tiers: The scheduled backups that are kept; None: see `keep`.
    """

    volume: str
    target: str
    schedule: str = "@daily"
    timezone: str = ""
    keep: int = DEFAULT_KEEP_COUNT
    verify: str = ""
    pause_s: float = 10.0
    is_consistent: bool = True
    service: str = ""
    before: Hook | None = None
    after: Hook | None = None
    hook_timeout_s: float = 3600.0
    keep_tiers: Retention | None = None

    @property
    def retention(self) -> Retention:
        """Return the scheduled backups that `keep` and `keep_tiers` keep."""
        return resolve_retention(self.keep, self.keep_tiers)

    @property
    def is_bind(self) -> bool:
        """Return whether `volume` is a path on the node rather than a named volume."""
        return self.volume.startswith("/")

    @property
    def is_opt_out(self) -> bool:
        """Return whether it only keeps the cluster's default from applying (`backup: false`)."""
        return not self.target and self.schedule == ONLY_BY_HAND

    @property
    def has_verify_schedule(self) -> bool:
        """Return whether a schedule starts a service's container on the backups."""
        return self.verify not in ("", ONLY_BY_HAND)

    @property
    def mount_kind(self) -> MountKind:
        """Return the kind of the mounts whose source is `volume`."""
        return MountKind.BIND if self.is_bind else MountKind.VOLUME

    @property
    def compose_path(self) -> str:
        """Return the policy's path in messages and diffs."""
        if self.is_bind:
            return f"x-dray.backup[{self.volume}]"
        return f"volumes.{self.volume}.x-dray.backup"

    @property
    def hooks(self) -> tuple[tuple[str, Hook], ...]:
        """Return the hooks that are set, each with its key."""
        hooks = (("before", self.before), ("after", self.after))
        return tuple((key, hook) for key, hook in hooks if hook is not None)

    def is_mounted_by(self, service: ServiceSpec) -> bool:
        """Return whether a service mounts the volume or path."""
        kind, mounts = self.mount_kind, service.task.container.mounts
        return any(mount.source == self.volume and mount.kind is kind for mount in mounts)

    def select_runners(self, services: Iterable[ServiceSpec]) -> list[ServiceSpec]:
        """Return the services that may run the hooks and the health check; normally one."""
        return [
            service
            for service in services
            if self.service in ("", service.name)
            and service.mode.kind not in JOB_KINDS
            and self.is_mounted_by(service)
        ]
