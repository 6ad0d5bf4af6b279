"""Applies the tenant policy to changes of a project, and to access to its containers and volumes.

Only what a call touches is checked. So a service that an admin added, or one whose allowance was
withdrawn, keeps running and does not block the rest of its project.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from functools import cached_property
from typing import Any, Final, TypeAlias

from dray.access.allowances import is_allowed
from dray.data.kinds import find_bound_path
from dray.errors import PermissionDenied
from dray.model import (
    BackupPolicy,
    ContentKind,
    MountKind,
    ProjectSpec,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
)
from dray.scheduler.access.core.permissions import may_change
from dray.scheduler.access.core.policy.fields import Need, find_hook_needs, find_needs
from dray.scheduler.access.core.policy.limits import check_max_limits
from dray.scheduler.store.core.snapshot import Snapshot
from dray.views import Role, User

_SECTIONS: Final = ("networks", "volumes", "configs", "secrets")
_CONTENT_SECTIONS: Final = {ContentKind.CONFIG: "configs", ContentKind.SECRET: "secrets"}

_PREVIEW_TENANT: Final = "(preview)"  # no user can have this name

_RevisionsInUse: TypeAlias = Callable[[ServiceKey], Collection[int]]

# An error travels in gRPC metadata; see `dray.convert.errors`.
_LIST_BYTES_MAX: Final = 1_700
_FLAGS_BYTES_MAX: Final = 850
_TEXT_LENGTH_MAX: Final = 300
_PATHS_PER_ITEM_MAX: Final = 8


def find_tenant(snapshot: Snapshot, name: str, project: str = "") -> User | None:
    """Return the calling user if it is a tenant; an empty name means that no user calls.

    Args:
        project: The project that it changes. In a preview, every caller is a tenant.

    Raises:
        PermissionDenied: The user was removed during the call, so its role is unknown.
    """
    user = snapshot.users.get(name)
    if user is None and name and snapshot.users:
        raise PermissionDenied(f"the user {name} was removed from the cluster")
    tenant = user if user is not None and user.role is Role.TENANT else None
    return build_preview_tenant(project, tenant) if snapshot.is_preview(project) else tenant


def build_preview_tenant(project: str, caller: User | None = None) -> User:
    """Return a tenant with one preview and no allowance; a calling tenant's maximums stay."""
    limits = caller.max_limits if caller else None
    return User(_PREVIEW_TENANT, Role.TENANT, projects=(project,), max_limits=limits)


def check_tenant_volume(snapshot: Snapshot, user: str, project: str, volume: str) -> None:
    """Refuse a tenant's access to a volume that it could not create, such as a host directory."""
    if (tenant := find_tenant(snapshot, user)) is not None:
        TenantPolicy(snapshot, tenant, project).check_volume(volume)


class TenantPolicy:
    """The checks of one tenant in one project. Each raises `PermissionDenied`."""

    def __init__(
        self, snapshot: Snapshot, tenant: User, project: str, in_use: _RevisionsInUse | None = None
    ) -> None:
        """Check against a snapshot; `in_use` returns the revisions that a service's tasks run."""
        self._snapshot = snapshot
        self._tenant = tenant
        self._project = project
        self._in_use = in_use or (lambda _: ())
        record = snapshot.projects.get(project)
        spec = record.spec if record else ProjectSpec(project)
        self._settings = replace(spec, networks=(), volumes=(), configs=(), secrets=(), backups=())
        self._backups = spec.backups
        self._entries: dict[str, Any] = {
            f"{section}.{entry.key}": entry
            for section in _SECTIONS
            for entry in getattr(spec, section)
        }
        self._digests = {
            f"{_CONTENT_SECTIONS[ref.kind]}.{ref.key}": ref.digest
            for ref in (record.contents if record else ())
            if ref.kind in _CONTENT_SECTIONS
        }
        self._needs_by_volume_name: dict[str, list[Need]] = {}
        for name, other in snapshot.projects.items():
            for volume in other.spec.volumes if may_change(tenant, name) else ():
                needs = find_needs(volume, name, f"volumes.{volume.key}")
                self._needs_by_volume_name.setdefault(volume.name, []).extend(needs)
        for pin in snapshot.volume_pins.values():
            # Data that has left its directory is mounted there again when it returns.
            path = pin.host_path or pin.left_host_path
            if path and not pin.is_removed and may_change(tenant, pin.project):
                need = Need("volumes", f"host_path={path}")
                self._needs_by_volume_name.setdefault(pin.volume, []).append(need)

    def check_service(self, spec: ServiceSpec, action: str) -> None:
        """Refuse an action, such as "run", on a service that the tenant could not deploy."""
        self._refuse(self._find_service_needs(spec), f"{action} {spec.name}, which uses")

    def check_volume(self, name: str) -> None:
        """Refuse access to a volume that the tenant could not create, such as a host directory."""
        self._refuse(self._needs_by_volume_name.get(name, ()), "access this volume, which uses")

    def check_removal(self, record: ServiceRecord) -> None:
        """Refuse to stop or replace a service that got its privileges from another role."""
        if record.confinement is None or not record.confinement.is_by_tenant:
            self.check_service(record.spec, "change the deployed service")

    def check_change(self, snapshot_after: Snapshot, edited: Collection[str]) -> None:
        """Refuse a change of the project; `edited` names the services that it acts on."""
        after = TenantPolicy(snapshot_after, self._tenant, self._project, self._in_use)
        changed = {
            path
            for path, entry in after._entries.items()
            if (entry, after._digests.get(path))
            != (self._entries.get(path), self._digests.get(path))
        }
        needs = list(find_needs(after._settings, self._project))
        for path in sorted(changed):
            needs += after._find_entry_needs(path)
            if path.startswith("volumes."):  # the nodes still have it with its old options
                needs += self._needs_by_volume_name.get(after._entries[path].name, ())
        needs += after._find_backup_needs(self._backups, changed)
        stored = []
        for name in sorted(edited):
            key = ServiceKey(self._project, name)
            old, new = self._snapshot.services.get(key), snapshot_after.services.get(key)
            stored += [old] if old is not None else []
            if new is not None and not (old and _is_scaled_down(old.spec, new.spec)):
                needs += after._find_service_needs(new.spec)
                check_max_limits(self._tenant, new.spec)
        self._refuse(needs, "use")
        for record in stored:
            self.check_removal(record)
        # A new script in a config would run with the privileges of the service that mounts it.
        changed |= self._entries.keys() - after._entries.keys()
        for key in snapshot_after.services if changed else ():
            for spec in after._list_live_specs(key) if key.project == self._project else ():
                if used := sorted(changed.intersection(_list_used_entries(spec))):
                    after.check_service(spec, f"change {used[0][:100]} of the deployed service")

    def _refuse(self, needs: Iterable[Need], action: str) -> None:
        refuse_unmet_needs(self._tenant, needs, action)

    def _find_service_needs(self, spec: ServiceSpec) -> Iterator[Need]:
        """Yield the needs of a service, what it mounts, and those whose namespaces it joins."""
        pending, seen = [spec], {spec.name}
        autoscale, member_set = spec.dray.autoscale, spec.dray.member_set
        # These commands run in a task of any revision.
        if (autoscale and autoscale.queue) or (member_set and member_set.primary_command):
            pending += self._list_live_specs(ServiceKey(self._project, spec.name))
        while pending:
            current = pending.pop()
            yield from find_needs(current, self._project, f"services.{current.name}")
            for path in _list_used_entries(current):
                yield from self._find_entry_needs(path)
            yield from self._find_alias_needs(current)
            # Whoever controls the container controls what a privileged hook runs.
            for policy in self._backups:
                for key, hook in policy.hooks if policy.select_runners([current]) else ():
                    yield from find_hook_needs(policy, key, hook, self._project)
            for name in sorted(set(current.task.lenders) - seen):
                seen.add(name)
                pending += self._list_live_specs(ServiceKey(self._project, name))

    def _find_backup_needs(
        self, unchanged: Collection[BackupPolicy], changed_entries: Collection[str]
    ) -> Iterator[Need]:
        """Yield the needs of new and changed policies, and of the containers that they enter."""
        for policy in self._backups:
            path = f"volumes.{policy.volume}"
            is_new = not policy.is_opt_out and (policy not in unchanged or path in changed_entries)
            if is_new and find_bound_path(self._entries.get(path)):
                yield Need(policy.compose_path, "a backup of a host's directory", False)
            if policy in unchanged:
                continue
            yield from find_needs(policy, self._project, policy.compose_path)
            yield from self._find_entry_needs(path)
            enters_containers = policy.hooks or policy.has_verify_schedule
            for key in self._snapshot.services if enters_containers else ():
                specs = self._list_live_specs(key) if key.project == self._project else []
                if policy.select_runners(specs):  # a task of any revision may run the hook
                    for spec in specs:
                        yield from self._find_service_needs(spec)

    def _find_alias_needs(self, spec: ServiceSpec) -> Iterator[Need]:
        """Yield names on shared networks that may shadow `db.bank`, `bank_db` or a public host."""
        for attachment in spec.task.networks:
            network = self._entries.get(f"networks.{attachment.network}")
            if network and network.name in self._foreign_network_names:
                for name in (spec.name, spec.task.container_name, *attachment.aliases):
                    if "." in name or "_" in name.removeprefix(f"{self._project}_"):
                        yield Need(f"services.{spec.name}.networks", f"alias={name}")

    @cached_property
    def _foreign_network_names(self) -> frozenset[str]:
        return frozenset(
            network.name
            for name, other in self._snapshot.projects.items()
            if not may_change(self._tenant, name)
            for network in other.spec.networks
        )

    def _find_entry_needs(self, path: str) -> Iterable[Need]:
        entry = self._entries.get(path)
        if entry is None:
            return ()
        # Entries with the same name are one volume, which has the options of any of them.
        is_volume = path.startswith("volumes.")
        aliased = self._needs_by_volume_name.get(entry.name, ()) if is_volume else ()
        return (*find_needs(entry, self._project, path), *aliased)

    def _list_live_specs(self, key: ServiceKey) -> list[ServiceSpec]:
        """Return the newest spec of a service, and older ones that tasks still run."""
        older = (
            self._snapshot.service_revision(key, ServiceRevision(number))
            for number in self._in_use(key)
        )
        return [record.spec for record in (self._snapshot.services.get(key), *older) if record]


def _is_scaled_down(old: ServiceSpec, new: ServiceSpec) -> bool:
    return new.scale < old.scale and old.scaled(new.scale) == new


def _list_used_entries(spec: ServiceSpec) -> list[str]:
    container = spec.task.container
    return [
        *(f"networks.{attachment.network}" for attachment in spec.task.networks),
        *(
            f"volumes.{mount.source}"
            for mount in container.mounts
            if mount.kind is MountKind.VOLUME
        ),
        *(f"configs.{mount.source}" for mount in container.configs),
        *(f"secrets.{mount.source}" for mount in container.secrets),
    ]


def list_unmet_needs(tenant: User, needs: Iterable[Need]) -> list[Need]:
    """Return the distinct needs that a tenant's allowances do not cover."""
    return [
        need
        for need in dict.fromkeys(needs)
        if not (need.is_allowable and is_allowed(need.text, tenant.allowed))
    ]


def refuse_unmet_needs(tenant: User, needs: Iterable[Need], action: str) -> None:
    """Refuse an action, such as "deploy this", unless the tenant is allowed all that it needs.

    Raises:
        PermissionDenied: With one line for each item.
    """
    unmet = list_unmet_needs(tenant, needs)
    if not unmet:
        return
    paths_by_item: dict[tuple[str, bool], list[str]] = {}
    for need in unmet:
        paths_by_item.setdefault((need.text, need.is_allowable), []).append(need.path)
    lines = flags = ""
    for count, ((text, is_allowable), paths) in enumerate(paths_by_item.items()):
        excess = len(paths) - _PATHS_PER_ITEM_MAX
        keys = ", ".join(paths[:_PATHS_PER_ITEM_MAX]) + (f" and {excess} more" * (excess > 0))
        line = f"\n  {_escape(keys)}: {_escape(text)}{'' if is_allowable else ' (never allowed)'}"
        # A value of `*` in a file must not lead an admin to allow every value.
        is_suggested = is_allowable and text == _escape(text) and not text.endswith("=*")
        flag = f" --allow {shlex.quote(text)}" if is_suggested else ""
        if len(lines + line) > _LIST_BYTES_MAX or len(flags + flag) > _FLAGS_BYTES_MAX:
            lines += f"\n  and {len(paths_by_item) - count} more"
            break
        lines, flags = lines + line, flags + flag
    if tenant.name == _PREVIEW_TENANT:
        raise PermissionDenied(
            f"a preview may not {action}:{lines}",
            hint="give such services a profile that only production's env file activates",
            context={"field": _escape(unmet[0].path)},
        )
    raise PermissionDenied(
        f"the tenant {tenant.name} may not {action}:{lines}",
        hint=f"an admin can allow it: `dray user set {tenant.name}{flags}`"
        if flags
        else "remove these keys",
        context={"field": _escape(unmet[0].path)},
    )


def _escape(text: str) -> str:
    """Return bounded, printable ASCII, whose size in metadata is predictable."""
    return ascii(text[:_TEXT_LENGTH_MAX])[1:-1][:_TEXT_LENGTH_MAX]
