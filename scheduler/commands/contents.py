"""Reads and stores the configs, secrets and registry credentials of projects."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable

from dray.errors import NotFound
from dray.model import (
    ContentKind,
    ContentRef,
    ProjectSource,
    ProjectSpec,
    ServiceKey,
    StoreRevision,
)
from dray.scheduler.commands.core.ownership.names import NameOwnership
from dray.scheduler.commands.core.rules.contents import StoredContents
from dray.scheduler.commands.core.rules.kept_secrets import (
    describe_foreign_secret,
    list_kept_secrets,
    list_own_secrets,
)
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.state.environment import SchedulerEnvironment
from dray.scheduler.store.core import legacy
from dray.scheduler.store.core.codec import decode_as
from dray.scheduler.store.core.keys import content_key
from dray.scheduler.store.core.records import ContentRecord, ProjectRecord
from dray.scheduler.store.core.revisions import build_store_key
from dray.scheduler.store.core.sealing import Sealer
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import Put, Store, Txn
from dray.views import SecretTime


class ProjectContentStore:
    """Reads and stores project configs, secrets and credentials, decrypting on read."""

    def __init__(self, environment: SchedulerEnvironment) -> None:
        """Use the environment's store, and its sealer to decrypt secrets."""
        self._environment = environment

    async def read_stored(self, spec: ProjectSpec, user: str) -> StoredContents:
        """Read a project's contents, and the current ones of others that it declares `external`.

        Raises:
            PermissionDenied: The user may not give the project one of those.
        """
        snapshot = self._environment.mirror.snapshot
        record = snapshot.projects.get(spec.name)
        keys = {
            (ref.kind, ref.key): content_key(spec.name, ref.kind, ref.key, ref.digest)
            for ref in (record.contents if record else ())
        }
        for ref in _list_earlier_private_files(snapshot, spec):
            keys[ref.kind, f"earlier:{ref.digest.hex()}"] = build_store_key(spec.name, ref)
        for owner, ref in NameOwnership(snapshot, spec.name, user).find_content_sources(spec):
            keys[ref.kind, f"name:{ref.name}"] = content_key(owner, ref.kind, ref.key, ref.digest)
        contents = {name: await self._read_and_decrypt(key) for name, key in keys.items()}
        return {
            lookup_key: content for lookup_key, content in contents.items() if content is not None
        }

    async def read_kept(
        self, spec: ProjectSpec, user: str, source: ProjectSource | None, known: StoredContents
    ) -> tuple[dict[str, ContentRecord], tuple[str, ...]]:
        """Return the kept secrets that an apply gets back, by key, and warnings about others."""
        snapshot = self._environment.mirror.snapshot
        record = snapshot.projects.get(spec.name)
        source = source or (record.source if record else None)
        wanted = {
            secret.stored_key or secret.key
            for secret in spec.secrets
            if not secret.external
            or (
                secret.name == f"{spec.name}_{secret.key}"
                and (ContentKind.SECRET, f"name:{secret.name}") not in known
            )
        }
        wanted -= {ref.key for ref in list_own_secrets(record)}
        restored, foreign = dict[str, ContentRecord](), set[str]()
        for kept in list_kept_secrets(snapshot, spec.name, user) if wanted else ():
            key = kept.ref.key
            if key not in wanted:
                continue
            if not kept.is_for_source(source):
                foreign.add(key)
            elif (copy := await self._read_and_decrypt(kept.store_key)) and (
                key not in restored or copy.created_unix_s > restored[key].created_unix_s
            ):
                restored[key] = copy
        unused = sorted(foreign - restored.keys())
        return restored, tuple(describe_foreign_secret(spec.name, key) for key in unused)

    async def read_encrypted(
        self, project: str, refs: Iterable[ContentRef]
    ) -> dict[ContentRef, bytes]:
        """Return records of a project as they are stored, which needs no key."""
        values = {}
        for ref in refs:
            if item := (await self._environment.store.get(build_store_key(project, ref))).item:
                values[ref] = item.value
        return values

    async def read_legacy_values(
        self, project: str, known: StoredContents
    ) -> dict[str, list[bytes]]:
        """Return the earlier values that the store has of secrets without a history, by key."""
        snapshot, values = self._environment.mirror.snapshot, dict[str, list[bytes]]()
        for key, current in legacy.list_unrecorded_secret_values(snapshot, project, known):
            other = await self._read_and_decrypt(key)
            # A newer one is from an apply that was refused, and may be retried.
            if other is not None and other.created_unix_s < current.created_unix_s:
                values.setdefault(current.ref.key, []).append(other.content)
        return values

    async def read_credentials(self, project: str, registry: str) -> bytes:
        """Return the credentials that a project has for a registry; empty: none."""
        return await self.read_content(project, ContentKind.REGISTRY_AUTH, registry) or b""

    async def read_content(self, project: str, kind: ContentKind, key: str) -> bytes | None:
        """Return one content of a project; None: it has none of that key."""
        record = self._environment.mirror.snapshot.projects.get(project)
        for ref in record.contents if record else ():
            if (ref.kind, ref.key) == (kind, key):
                stored = await self._read_and_decrypt(
                    content_key(project, ref.kind, ref.key, ref.digest)
                )
                return stored.content if stored else None
        return None

    async def read_secret_times(self, project: ProjectRecord) -> tuple[SecretTime, ...]:
        """Return when each secret of a project was stored, without decrypting any."""
        times = []
        for ref in project.contents:
            if ref.kind is not ContentKind.SECRET:
                continue
            key = content_key(project.spec.name, ref.kind, ref.key, ref.digest)
            if item := (await self._environment.store.get(key)).item:
                times.append(SecretTime(ref.key, decode_as(item, ContentRecord).created_unix_s))
        return tuple(times)

    async def write_all(self, puts: Iterable[Put]) -> dict[str, StoreRevision]:
        """Store contents one by one, and return when each was stored, by key.

        Until a project refers to them they have no effect.
        """
        stored = {}
        for put in puts:
            outcome = await self._environment.store.commit(Txn((), (put,)))
            stored[put.key] = outcome.revision
        return stored

    async def _read_and_decrypt(self, key: str) -> ContentRecord | None:
        item = (await self._environment.store.get(key)).item
        return self._environment.sealer.unseal(decode_as(item, ContentRecord)) if item else None


def _list_earlier_private_files(snapshot: Snapshot, spec: ProjectSpec) -> set[ContentRef]:
    """Return the private files with which services run, if the project has newer contents."""
    record, keys = snapshot.projects.get(spec.name), {secret.key for secret in spec.secrets}
    if record is None or not keys:
        return set()
    files: set[ContentRef] = set()
    for name, newest in services_of(snapshot, spec.name).items():
        key = ServiceKey(spec.name, name)
        rollout = snapshot.rollouts.get(key)
        before = snapshot.service_revision(key, rollout.from_revision) if rollout else None
        files.update(newest.files, before.files if before else ())
    files.difference_update(record.contents)
    return {
        ref for ref in files if ref.kind is ContentKind.SECRET and ref.key in keys if ref.digest
    }


def build_content_reader(
    store: Store, sealer: Sealer
) -> Callable[[str, ContentRef], Awaitable[ContentRecord]]:
    """Return a function that reads configs, secrets and credentials for nodes."""

    async def read(project: str, ref: ContentRef) -> ContentRecord:
        item = (await store.get(content_key(project, ref.kind, ref.key, ref.digest))).item
        if item is None:
            raise NotFound(f"the content of {ref.key} in {project} is no longer kept")
        return sealer.unseal(decode_as(item, ContentRecord))

    return read
