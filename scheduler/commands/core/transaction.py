"""Turns a change to one project into one store transaction, and the resulting snapshot.

Every write of a project compares the revision of the project's record and writes that record, so
that the writes of a project follow one another, whichever scheduler makes them. Addresses are keys
that must not exist yet. The newest revision of a service has a key of its own, and moves to the
older ones when another one follows. A release is stored together with its revisions.

A change that is too large for one transaction is split; see `scheduler/store/core/staging.py`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from itertools import chain, islice
from typing import Any, Final

from dray.cluster.revisions import choose_rollback_revision, has_same_content
from dray.convert.wire import SERVICE_SPEC_BYTES_MAX, service_too_large_error
from dray.errors import InvalidRequest, ResourceExhausted
from dray.model import (
    ContentRef,
    RevisionOutcome,
    ServiceKey,
    ServiceRecord,
    ServiceRevision,
    ServiceSpec,
    StoreRevision,
)
from dray.scheduler.access.core.policy.enforcement import TenantPolicy, find_tenant
from dray.scheduler.access.core.policy.limits import decide_confinement, list_tenants
from dray.scheduler.access.core.task_rights import assign_socket_users
from dray.scheduler.commands.core.draft import Draft, WriteContext
from dray.scheduler.commands.core.history import (
    UNKNOWN_ORIGIN,
    ReleaseHistory,
    ReleaseOrigin,
    describe_kept_builds,
    find_build_commit,
    with_commit,
)
from dray.scheduler.commands.core.image_table import ImageTable, get_tag, read_image
from dray.scheduler.commands.core.rules.addresses import (
    allocate_vip,
    check_static_addresses,
    has_vip,
    static_address_claims,
)
from dray.scheduler.commands.core.rules.places import check_places_stay_shared
from dray.scheduler.commands.core.rules.quotas import check_quota, check_tenant_shares
from dray.scheduler.commands.core.rules.revision_files import (
    count_revisions_within_limit,
    with_distinct_counter,
)
from dray.scheduler.commands.core.rules.writers import check_database_servers
from dray.scheduler.commands.core.tag_pins import TagWrites, follow_service_changes
from dray.scheduler.state.core.changes import list_changed_contents
from dray.scheduler.state.core.lookup import revisions_of, services_of
from dray.scheduler.state.core.outcomes import RevisionOutcomes
from dray.scheduler.state.core.revision_files import list_mounted_files, with_named_files
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import (
    PUBLISHED_PORTS_GUARD_KEY,
    KeyKind,
    prefix_of,
    project_key,
    revision_key,
    service_key,
    user_key,
    vip_key,
)
from dray.scheduler.store.core.records import ProjectRecord, RevisionCounter
from dray.scheduler.store.core.releases import get_release_number
from dray.scheduler.store.core.revisions import build_store_key, index_contents
from dray.scheduler.store.core.shared_environments import (
    SHARED_ENVIRONMENT_BYTES_MIN,
    EnvironmentEncoder,
    environment_bytes,
    environment_of,
    with_environment,
)
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.core.staging import operation_size_bytes
from dray.scheduler.store.interface import (
    TXN_KEYS_MAX,
    Compare,
    CompareField,
    Delete,
    Operation,
    Put,
)
from dray.views import ChangeKind, ServiceChange, SpecChange

REVISION_COUNTERS_MAX: Final = (
    10_000  # services that a project ever had and whose numbers are remembered
)
REVISIONS_BYTES_MAX: Final = 268_435_456  # of all kept environments of a project, or two revisions
_OPERATIONS_MAX: Final = TXN_KEYS_MAX - 1  # one stores the response
_TXN_PAYLOAD_BYTES_MAX: Final = 983_040  # of a transaction's 1 MiB; the rest is for the response
_PROJECT_RECORD_BYTES_MAX: Final = 655_360  # without services; leaves space for the response
_STATIC_ADDRESSES_MAX: Final = 100  # in one change; each needs a comparison in its transaction

ReplyMaker = Callable[[int, tuple[ServiceChange, ...]], Any]
"""Makes a reply of the project's revision (0: that of the commit) and what happens to services."""


@dataclass(frozen=True, slots=True)
class ServiceEdit:
    """What a write does to one service.

    Attributes:
        kind: What happens to it. A service that is `REMOVED` ends.
        spec: Its next revision; None: it gets none.
        changes: What differs, for the reply.
        reverted_from: The older revision that comes back; 0: none.
        is_restart: It has the content of the last one.
        stopped_replicas: As in `ServiceRecord`; a service that was stopped keeps its own.
        stays_stopped: Likewise; read only if the edit removes the last replica.
        is_in_place: Its tasks stop, and start again in their containers.
        skips_comparison: As in `ServiceRecord`.
        files: As in `ServiceRecord`; None: those of the revision that comes back, or of the last.
    """

    kind: ChangeKind
    spec: ServiceSpec | None = None
    changes: tuple[SpecChange, ...] = ()
    reverted_from: int = 0
    is_restart: bool = False
    stopped_replicas: int = 0
    stays_stopped: bool = True
    is_in_place: bool = False
    skips_comparison: bool = False
    files: tuple[ContentRef, ...] | None = None


def project_draft(
    snapshot: Snapshot,
    call: WriteContext,
    record: ProjectRecord,
    edits: Mapping[str, ServiceEdit],
    reply_of: ReplyMaker,
    *,
    has_new_claims: bool = False,
    rotated: Collection[ContentRef] = (),
    origin: ReleaseOrigin = UNKNOWN_ORIGIN,
) -> Draft:
    """Return the write of a project.

    Args:
        record: The project afterwards; times, revision counters and the call are put in here.
        edits: What happens to its services, by name. Those that are not named stay as they are.
        has_new_claims: It takes a name or port that a concurrent write must not take too.
        rotated: New values of secrets whose earlier ones no revision may bring back.
        origin: Stored with the release, if the write makes one.

    Raises:
        InvalidRequest: A service is too large, or asks for an address that it cannot have.
        AlreadyExists: An address that a file names is another service's.
        ResourceExhausted: The project is too large, no address is left, or the quota of the user
            who asks does not allow it.
        PermissionDenied: A tenant asks for something that it is not allowed.
        FailedPrecondition: A volume would get a second database server.
    """
    write = _ProjectWrite(snapshot, record.spec.name, call, origin, has_new_claims=has_new_claims)
    write.amend_revisions(record, rotated)
    changes = tuple(write.add_edit(name, edits[name]) for name in sorted(edits))
    draft = write.build_draft(record, changes, reply_of)
    if not hasattr(draft.reply, "release"):
        return draft
    number = get_release_number(draft.snapshot_after, record.spec.name)
    return dataclasses.replace(draft, reply=dataclasses.replace(draft.reply, release=number))


class _ProjectWrite:
    """Collects the store writes of a change to one project."""

    def __init__(
        self,
        snapshot: Snapshot,
        project: str,
        call: WriteContext,
        origin: ReleaseOrigin,
        *,
        has_new_claims: bool,
    ) -> None:
        self._snapshot = snapshot
        self._project = project
        self._write_context = call
        self._tenant = find_tenant(snapshot, call.user, project)
        self._project_tenants = list_tenants(snapshot, project)
        self._stored_project = snapshot.projects.get(project)
        self._project_revision = snapshot.mod_revisions.get(project_key(project), StoreRevision(0))
        counters = self._stored_project.counters if self._stored_project else ()
        self._last_revision_by_service = {
            counter.service: counter.service_revision for counter in counters
        }
        self._changed_services: dict[
            ServiceKey, ServiceRecord | None
        ] = {}  # changed ones; None: removed
        self._encoded_records: dict[
            ServiceKey, bytes | None
        ] = {}  # of new revisions, where it is certain
        self._changed_address_owners: dict[
            str, ServiceKey | None
        ] = {}  # new owners; None: released
        # Stored revisions that are written again under their numbers.
        self._amended: dict[tuple[ServiceKey, ServiceRevision], ServiceRecord] = {}
        self._has_new_claims = has_new_claims
        self._increases_quota_usage = False
        self._outcomes = RevisionOutcomes(snapshot, call.observed_outcome)
        self._origin = origin
        self._history = ReleaseHistory(snapshot, project, origin)
        self._new_contents: dict[str, ServiceRecord | None] = {}  # by service; None: removed

    # --- services ---

    def amend_revisions(self, written: ProjectRecord, rotated: Collection[ContentRef]) -> None:
        """Name the files that only the stored project implies, and replace rotated ones."""
        stored = self._stored_project
        if stored is None or written.is_removing:
            return
        if stored.contents == written.contents and stored.undo is None:
            return
        newer = index_contents(rotated)
        for key, history in self._stored_histories.items():
            for record in history:
                files = with_named_files(self._snapshot, record).files
                files = tuple(newer.get((ref.kind, ref.key), ref) for ref in files)
                if files != record.files:
                    self._amended[key, record.revision] = dataclasses.replace(record, files=files)

    def add_edit(self, name: str, edit: ServiceEdit) -> ServiceChange:
        """Add the edit of a service, and return its entry for the response."""
        key = ServiceKey(self._project, name)
        old = self._snapshot.services.get(key)
        before = old.revision if old else 0
        self._name_earlier_content(key)
        if edit.spec is not None:
            number = self._add_revision(key, old, edit, edit.spec)
            return ServiceChange(name, edit.kind, number, before, edit.changes)
        if edit.kind is ChangeKind.REMOVED:
            self._changed_services[key] = self._new_contents[name] = None
            if old is not None and old.vip:
                self._changed_address_owners[old.vip] = None
        return ServiceChange(name, edit.kind, before, before)

    def _name_earlier_content(self, key: ServiceKey) -> None:
        """Complete the revisions that have no identity of their image, once that is known.

        A rollback to one of them would otherwise run whatever its tag names by then.
        """
        if content := dict(self._write_context.earlier_contents).get(key.service):
            tag = get_tag(self._snapshot.services[key].spec)
            for stored in self._stored_histories[key]:
                record = self._amended.get((key, stored.revision), stored)
                if read_image(record.spec) is None and get_tag(record.spec) == tag:
                    spec = dataclasses.replace(record.spec, image_content=content)
                    self._amended[key, record.revision] = dataclasses.replace(record, spec=spec)

    def _add_revision(
        self, key: ServiceKey, old: ServiceRecord | None, edit: ServiceEdit, spec: ServiceSpec
    ) -> ServiceRevision:
        """Give a service its next revision, and return its number."""
        check_static_addresses(self._snapshot, spec)
        last = max(self._last_revision_by_service.get(key.service, 0), old.revision if old else 0)
        number = self._last_revision_by_service[key.service] = ServiceRevision(last + 1)
        restored = self._snapshot.service_revision(key, ServiceRevision(edit.reverted_from))
        files, source = edit.files, restored or old
        if files is None:
            files = list_mounted_files(self._snapshot, source) if source else ()
        if files:
            # Tasks from before a restart get the newer files as they start again.
            is_continued = old is not None and spec.keeps_tasks_of(old.spec)
            first = old.restarted_revision if old and is_continued else 0
            history = () if edit.is_in_place else self._stored_histories.get(key, ())
            named = [with_named_files(self._snapshot, r) for r in history if r.revision >= first]
            spec = with_distinct_counter(spec, files, named)
        stop = old if old and old.spec.is_stopped and spec.is_stopped else edit
        held = dict(self._write_context.stopped_replicas).get(key.service, 0) * spec.is_stopped
        # A restart or an update goes on through later revisions that leave the tasks as they are.
        continued = old if old and spec.keeps_tasks_of(old.spec) else None
        restarted = continued.restarted_revision if continued else 0
        has_skipped = continued is not None and continued.skips_comparison
        record = ServiceRecord(
            self._project,
            spec,
            number,
            self._write_context.now_unix_s,
            self._write_context.request_id,
            self._assign_vip(key, old.vip if old else "", spec),
            edit.reverted_from,
            self._write_context.user,
            edit.is_restart,
            git_commit=self._write_context.git_commit,
            confinement=decide_confinement(
                spec, restored or old, self._tenant, self._project_tenants
            ),
            stopped_replicas=stop.stopped_replicas or held,
            stays_stopped=old is not None and spec.is_stopped and stop.stays_stopped,
            changed_contents=list_changed_contents(edit.changes, files),
            restarted_revision=number if edit.is_in_place else restarted,
            skips_comparison=edit.skips_comparison or has_skipped,
            files=files,
            creates_container=bool(held)
            and spec.can_create_container(stop.stopped_replicas or held),
        )
        record = assign_socket_users(
            self._snapshot, record, (old, restored), self._write_context.task_id
        )
        record = self._assign_release(key, record, old, restored)
        self._encoded_records[key] = _validate_and_encode(record)
        self._changed_services[key] = record
        return number

    def _assign_release(
        self,
        key: ServiceKey,
        record: ServiceRecord,
        old: ServiceRecord | None,
        restored: ServiceRecord | None,
    ) -> ServiceRecord:
        """Return a new revision with the release and the commit that have brought its content."""
        if old is not None:
            old = self._amended.get((key, old.revision)) or with_named_files(self._snapshot, old)
            if has_same_content(old, record):
                return dataclasses.replace(
                    record,
                    release=old.release,
                    commit=old.source_commit,
                    image_commit=old.image_commit,
                )
        commit = restored.source_commit if restored else self._origin.commit
        record = dataclasses.replace(record, release=self._history.next_number, commit=commit)
        if restored:
            built = restored.image_commit
        else:
            meaning = self._images.find_meaning(get_tag(record.spec))
            earlier = revisions_of(self._snapshot, old) if old else []
            built = find_build_commit(record, meaning, earlier)
        record = dataclasses.replace(record, image_commit=built)
        self._new_contents[key.service] = record
        return record

    @cached_property
    def _images(self) -> ImageTable:
        """The project's images, as the write's deployment has chosen them."""
        return ImageTable(self._snapshot, self._project, self._write_context.tag_pins)

    def _assign_vip(self, key: ServiceKey, old: str, spec: ServiceSpec) -> str:
        """Return the virtual address that a service has from now on; empty: none."""
        if not has_vip(spec):
            if old:
                self._changed_address_owners[old] = None
            return ""
        if old:
            return old
        taken = {**self._snapshot.vips, **self._changed_address_owners}
        address = allocate_vip(self._snapshot.cluster.vip_range_cidr, taken, key)
        self._changed_address_owners[address] = key
        return address

    # --- the transaction ---

    def build_draft(
        self, record: ProjectRecord, changes: tuple[ServiceChange, ...], reply_of: ReplyMaker
    ) -> Draft:
        """Return the whole write."""
        unchanged = Compare(
            project_key(self._project), CompareField.MOD_REVISION, self._project_revision
        )
        restored = self._origin.restored.images if self._origin.restored else None
        tags = follow_service_changes(
            self._snapshot,
            self._project,
            self._changed_services,
            self._write_context,
            restored=restored,
        )
        record, is_release = self._add_release(record, changes, tags)
        is_changed = self._changed_services or is_release or self._write_context.earlier_contents
        if not is_changed and record == self._stored_project:
            reply = reply_of(self._project_revision, changes)
            puts = (*self._build_extra_puts(self._snapshot), *tags.operations)
            return Draft((unchanged, *tags.compares), puts, self._snapshot, reply, self._project)
        in_use = self._write_context.revisions_in_use or self._kept_revisions
        # An address that was just chosen may be one that was taken for the service before.
        static = static_address_claims(
            self._snapshot, self._project, self._changed_services, in_use
        )
        self._changed_address_owners = {**static, **self._changed_address_owners}
        written = self._with_metadata(record)
        after = self._resulting_snapshot(written)
        self._check_tenant_policy(after, changes)
        check_database_servers(self._snapshot, after, self._project)
        check_places_stay_shared(self._snapshot, after, self._project)
        user = self._snapshot.users.get(self._write_context.user)
        self._increases_quota_usage = check_quota(self._snapshot, after, self._project, user)
        put = Put(project_key(self._project), encode(written))
        if len(put.value) > _PROJECT_RECORD_BYTES_MAX:
            raise ResourceExhausted(
                f"project {self._project} has {len(put.value)} bytes without its services; "
                f"the limit is {_PROJECT_RECORD_BYTES_MAX}",
                hint=(
                    "it has too many networks, volumes, configs and secrets: split it into two "
                    "projects"
                ),
            )
        environments = EnvironmentEncoder(self._snapshot, self._project, self._changed_services)
        services = (*self._service_writes(environments), *self._history.list_writes())
        outdated = chain(self._prune_revisions(after), self._prune_contents(after, written))
        guards = (
            [Put(PUBLISHED_PORTS_GUARD_KEY, self._project.encode())] if self._has_new_claims else []
        )
        if user is not None and self._increases_quota_usage:
            guards.append(Put(user_key(user.name), encode(user)))
        guards += self._build_extra_puts(after)
        first = (put, *guards, *tags.operations)
        operations = (*first, *services, *self._address_writes(self._changed_address_owners))
        draft = Draft(
            (unchanged, *tags.compares, *self._guard_compares(self._changed_address_owners)),
            operations,
            after,
            reply_of(0, changes),
            self._project,
            tuple(environments.prerequisite_writes),
        )
        if (
            len(operations) <= _OPERATIONS_MAX
            and sum(map(operation_size_bytes, operations)) <= _TXN_PAYLOAD_BYTES_MAX
        ):
            spare = islice(outdated, _OPERATIONS_MAX - len(operations))
            return dataclasses.replace(draft, operations=(*operations, *spare))
        return self._split_into_staged(draft, first, (*services, *outdated))

    def _add_release(
        self, record: ProjectRecord, changes: tuple[ServiceChange, ...], tags: TagWrites
    ) -> tuple[ProjectRecord, bool]:
        """Return the record with its newest release's commit, and whether the write adds one."""
        history, stored, call = self._history, self._stored_project, self._write_context
        release = history.build_next(
            record, self._new_contents, changes, has_new_images=tags.has_new_images
        )
        if release is None:
            commit = stored.source.commit if stored and stored.source else None
            return dataclasses.replace(record, source=with_commit(record.source, commit)), False
        release = dataclasses.replace(
            release,
            images=tags.pins,
            created_unix_s=call.now_unix_s,
            by=call.user,
            project_created_unix_s=stored.created_unix_s if stored else call.now_unix_s,
        )
        services = {**services_of(self._snapshot, self._project), **self._new_contents}
        kept = describe_kept_builds(release, filter(None, services.values()))
        release = dataclasses.replace(release, changes=(*release.changes, *kept))
        if ended := self._outcomes.judge_releases(self._project):
            ended[0] = dataclasses.replace(ended[0], snapshot_id=call.data_snapshot_id)
        revisions = list(filter(None, self._new_contents.values()))
        history.append(release, ended, revisions, self._revisions_max)
        return dataclasses.replace(record, source=release.source), True

    def _check_tenant_policy(self, after: Snapshot, changes: Iterable[ServiceChange]) -> None:
        if self._tenant is None:
            return
        untouched = (ChangeKind.UNCHANGED, ChangeKind.KEPT)
        edited = {change.service for change in changes if change.kind not in untouched}
        edited |= {key.service for key in self._changed_services}
        in_use = self._write_context.revisions_in_use
        TenantPolicy(self._snapshot, self._tenant, self._project, in_use).check_change(
            after, edited
        )
        check_tenant_shares(self._snapshot, after, self._changed_services.keys(), self._tenant)

    def _with_metadata(self, record: ProjectRecord) -> ProjectRecord:
        """Return the project's record with its revision counters, times and call."""
        stored = self._stored_project.counters if self._stored_project else ()
        graces = {counter.service: counter.stop_grace_s for counter in stored}
        graces |= {key.service: self._write_context.stop_grace_s for key in self._changed_services}
        counters = tuple(
            RevisionCounter(name, ServiceRevision(number), graces.get(name))
            for name, number in sorted(self._last_revision_by_service.items())
        )
        if len(counters) > REVISION_COUNTERS_MAX:
            raise ResourceExhausted(
                f"project {self._project} has had {len(counters)} services; "
                f"the limit is {REVISION_COUNTERS_MAX}",
                hint="use another project",
            )
        now_unix_s = self._write_context.now_unix_s
        return dataclasses.replace(
            record,
            counters=counters,
            created_unix_s=self._stored_project.created_unix_s
            if self._stored_project
            else now_unix_s,
            updated_unix_s=now_unix_s,
            request_id=self._write_context.request_id,
            by=self._write_context.user,
            undo=None,  # a scheduler without releases would act on it
            release=self._history.releases[0].number if self._history.releases else 0,
        )

    def _build_extra_puts(self, after: Snapshot) -> tuple[Put, ...]:
        extra_put = self._write_context.extra_put
        return () if extra_put is None else (extra_put(after),)

    def _split_into_staged(
        self, draft: Draft, first: tuple[Operation, ...], others: tuple[Operation, ...]
    ) -> Draft:
        """Split an oversized write into staged parts that take effect atomically.

        Virtual IPs are reserved beforehand, since there may be thousands. Static addresses are
        compared and written with the project, since other writes may request them at any time.
        """
        new_vips = {record.vip for record in self._changed_services.values() if record is not None}
        before = map(self._snapshot.services.get, self._changed_services)
        released = {old.vip for old in before if old is not None}
        claimed: dict[str, ServiceKey | None] = {}
        freed: dict[str, ServiceKey | None] = {}
        static: dict[str, ServiceKey | None] = {}
        for address, owner in self._changed_address_owners.items():
            if address in new_vips:
                claimed[address] = owner
            elif owner is None and address in released:
                freed[address] = owner
            else:
                static[address] = owner
        if len(static) > _STATIC_ADDRESSES_MAX:
            raise ResourceExhausted(
                f"{len(static)} static addresses (`ipv4_address`) change at once; "
                f"the limit is {_STATIC_ADDRESSES_MAX}",
                hint="deploy some of the services first: `dray up SERVICE…`",
            )
        puts = {
            operation.key: operation
            for operation in self._address_writes(claimed)
            if isinstance(operation, Put)
        }
        return dataclasses.replace(
            draft,
            compares=(draft.compares[0], *self._guard_compares(static)),
            operations=(*first, *self._address_writes(static)),
            address_claims=tuple(
                (self._address_compare(address), puts[vip_key(address)]) for address in claimed
            ),
            staged_operations=(*others, *self._address_writes(freed)),
        )

    def _guard_compares(self, addresses: Iterable[str]) -> list[Compare]:
        """Return what must still hold of addresses, of ports, and of the quota."""
        compares = [self._address_compare(address) for address in addresses]
        if self._has_new_claims:  # nobody else has taken a name or port since the snapshot
            last = self._snapshot.mod_revisions.get(PUBLISHED_PORTS_GUARD_KEY, StoreRevision(0))
            compares.append(Compare(PUBLISHED_PORTS_GUARD_KEY, CompareField.MOD_REVISION, last))
        if self._increases_quota_usage:  # its user has changed no other project since the snapshot
            key = user_key(self._write_context.user)
            last = self._snapshot.mod_revisions.get(key, StoreRevision(0))
            compares.append(Compare(key, CompareField.MOD_REVISION, last))
        return compares

    def _address_compare(self, address: str) -> Compare:
        key = vip_key(address)
        revision = self._snapshot.mod_revisions.get(key, StoreRevision(0))
        return Compare(key, CompareField.MOD_REVISION, revision)

    def _service_writes(self, environments: EnvironmentEncoder) -> list[Operation]:
        operations: list[Operation] = []
        for (key, number), older in self._written_older_revisions.items():
            operations.append(Put(revision_key(key, number), environments.encode_revision(older)))
        for key, newest in self._amended_newest_revisions.items():
            operations.append(Put(service_key(key), environments.encode_revision(newest)))
        for key, record in self._changed_services.items():
            if record is None:
                operations.append(Delete(service_key(key)))
            else:
                value = self._encoded_records[key] or environments.encode_revision(record)
                operations.append(Put(service_key(key), value))
        return operations

    @cached_property
    def _written_older_revisions(self) -> dict[tuple[ServiceKey, ServiceRevision], ServiceRecord]:
        """The amended older revisions, and those that are no longer their services' newest."""
        revisions = self._snapshot.revisions
        written = {index: record for index, record in self._amended.items() if index in revisions}
        for key in self._changed_services:
            old = self._snapshot.services.get(key)
            if old is not None:  # its tasks still run it, and users may revert to it
                amended = self._amended.get((key, old.revision), old)
                outcome = self._outcomes.with_outcome(old).outcome
                written[key, old.revision] = dataclasses.replace(amended, outcome=outcome)
        return written

    @cached_property
    def _amended_newest_revisions(self) -> dict[ServiceKey, ServiceRecord]:
        return {
            key: record
            for (key, number), record in self._amended.items()
            if (key, number) not in self._written_older_revisions
        }

    def _address_writes(self, addresses: Mapping[str, ServiceKey | None]) -> list[Operation]:
        return [
            Delete(vip_key(address))
            if owner is None
            else Put(vip_key(address), f"{owner.project}/{owner.service}".encode())
            for address, owner in addresses.items()
        ]

    def _resulting_snapshot(self, written: ProjectRecord) -> Snapshot:
        """Return the store as it would be."""
        services = {**self._snapshot.services, **self._amended_newest_revisions}
        revisions = {**self._snapshot.revisions, **self._written_older_revisions}
        for key, record in self._changed_services.items():
            services.pop(key, None)
            if record is not None:
                services[key] = record
        projects = {**self._snapshot.projects, self._project: written}
        return dataclasses.replace(
            self._snapshot,
            services=services,
            revisions=revisions,
            projects=projects,
            releases=self._history.build_table(),
        )

    # --- what is deleted ---

    def _prune_revisions(self, after: Snapshot) -> Iterator[Operation]:
        """Yield the removal of revisions that are not kept; the next write finds more.

        Those beyond the cluster's number, and all of services that are gone; but never one that a
        task runs, that a kept release names, that a rollout or a revert would put back, or that a
        job has ended with.
        """
        in_use = self._write_context.revisions_in_use
        if in_use is None:
            return
        ended: dict[ServiceKey, set[int]] = {}
        for slot, verdict in self._snapshot.job_verdicts.items():
            if slot.project == self._project:
                ended.setdefault(slot.service_key, set()).add(verdict.service_revision)
        released: dict[str, set[int]] = {}
        for release in self._history.releases:
            for entry in release.services:
                released.setdefault(entry.service, set()).add(entry.service_revision)
        for key, numbers in self._older_revisions.items():
            newest = self._snapshot.services.get(key)
            kept = [older for older in numbers if newest is None or older != newest.revision]
            excess = len(kept) - self._older_revisions_to_keep(key)
            if excess <= 0:
                continue
            rollout = self._snapshot.rollouts.get(key)
            needed = {*in_use(key), *((rollout.from_revision,) if rollout else ())}
            needed |= {*ended.get(key, ()), *released.get(key.service, ())}
            oldest = [number for number in sorted(kept)[:excess] if number not in needed]
            if oldest:
                needed = self._revert_target_revisions(after, key, released.get(key.service, set()))
            for number in oldest:
                # A transaction may name a key only once.
                if number not in needed and (key, number) not in self._amended:
                    yield Delete(revision_key(key, number))

    def _revert_target_revisions(
        self, after: Snapshot, key: ServiceKey, released: set[int]
    ) -> set[int]:
        """Return the target of a service's revert, and the revisions that rule out later ones."""
        if (newest := after.services.get(key)) is None:
            return set()
        kept = revisions_of(after, newest)
        target = choose_rollback_revision(kept)
        failed = {record.revision for record in kept if record.outcome is RevisionOutcome.FAILED}
        # The last revision of a content has the last verdict about it.
        return {number - 1 for number in released} & failed | {target.revision if target else 0}

    def _older_revisions_to_keep(self, key: ServiceKey) -> int:
        """Return how many of the stored older revisions of a service stay."""
        if self._changed_services.get(key, self._snapshot.services.get(key)) is None:
            return 0
        newest_ones = 2 if self._changed_services.get(key) and key in self._snapshot.services else 1
        return max(0, self._revisions_max - newest_ones)

    @cached_property
    def _revisions_max(self) -> int:
        """How many revisions of each service are kept; large environments and files lower it."""
        snapshot = self._snapshot
        names = services_of(snapshot, self._project)
        keys = (service_key(ServiceKey(self._project, name)) for name in names)
        shared_keys = {snapshot.environment_keys.get(key) for key in keys} - {None}
        size_bytes = sum(
            environment_bytes(snapshot.environments[key]) for key in shared_keys if key
        )
        count = max(2, REVISIONS_BYTES_MAX // max(1, size_bytes))
        count = min(count, snapshot.cluster.limits.revisions_max)
        histories = dict(self._stored_histories)
        for key, record in self._changed_services.items():
            if record is not None:
                histories[key] = [record, *histories.get(key, ())]
        return min(count, count_revisions_within_limit(histories.values()) or count)

    @cached_property
    def _stored_histories(self) -> dict[ServiceKey, list[ServiceRecord]]:
        """The stored revisions of each of the project's services, newest first; without runs."""
        snapshot = self._snapshot
        histories = {
            ServiceKey(self._project, name): [record]
            for name, record in services_of(snapshot, self._project).items()
        }
        for key, numbers in self._older_revisions.items():
            older = [snapshot.revisions[key, number] for number in sorted(numbers, reverse=True)]
            histories.setdefault(key, []).extend(older)
        return histories

    @cached_property
    def _older_revisions(self) -> dict[ServiceKey, list[ServiceRevision]]:
        """The numbers of the older revisions that the project's services have."""
        numbers: dict[ServiceKey, list[ServiceRevision]] = {}
        for key, number in self._snapshot.revisions:
            if key.project == self._project:
                numbers.setdefault(key, []).append(number)
        return numbers

    def _kept_revisions(self, key: ServiceKey) -> set[int]:
        """Return the older revisions of a service that are kept: any of them may be in use."""
        return set(self._older_revisions.get(key, ()))

    def _prune_contents(self, after: Snapshot, written: ProjectRecord) -> Iterator[Operation]:
        """Yield the removal of contents that nothing names: no revision, release or project.

        What was stored after the project's last write may be another call's, which has yet to
        refer to it.
        """
        before = self._stored_project.contents if self._stored_project else ()
        released = {ref for release in self._history.releases for ref in release.contents}
        records = (*after.services.values(), *after.revisions.values())
        named = {ref for r in records if r.project == self._project for ref in r.files}
        needed = {
            build_store_key(self._project, ref)
            for ref in (*before, *written.contents, *released, *named)
        }
        prefix = prefix_of(KeyKind.CONTENT, self._project)
        for key in self._snapshot.contents:
            is_old = (
                self._snapshot.mod_revisions.get(key, self._project_revision)
                < self._project_revision
            )
            if key.startswith(prefix) and is_old and key not in needed:
                yield Delete(key)


def _validate_and_encode(record: ServiceRecord) -> bytes | None:
    """Refuse a service that is too large; return its stored form if its environment is small.

    Raises:
        InvalidRequest: It is too large, or has a variable without a name.
    """
    name = record.spec.name
    variables = environment_of(record)
    if any(not variable.name for variable in variables):
        field = f"services.{name}.environment"
        raise InvalidRequest(f"{field} has a variable without a name", context={"field": field})
    variables_bytes = environment_bytes(variables)
    is_small = variables_bytes < SHARED_ENVIRONMENT_BYTES_MIN
    value = encode(record if is_small else with_environment(record, ()))
    size_bytes = len(value) + (0 if is_small else variables_bytes)
    if record.files and size_bytes > SERVICE_SPEC_BYTES_MAX:  # users cannot shrink those
        _validate_and_encode(dataclasses.replace(record, files=()))
        return None
    if size_bytes > SERVICE_SPEC_BYTES_MAX:
        raise service_too_large_error(name, size_bytes, variables_bytes)
    return value if is_small else None
