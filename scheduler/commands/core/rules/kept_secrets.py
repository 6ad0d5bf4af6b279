"""Keeps the secrets that leave a project, and decides which deployment gets them back.

A secret leaves with `dray down`, or when a file no longer declares it. Its record, which includes
the history of its values, is then copied to the contents of `PROJECT:REPOSITORIES:TENANTS`. No
project can have that name, so no version of dray prunes the copy, while every version re-encrypts
it and backs it up. The owner is in the key, because an earlier version would drop a new field when
it re-encrypts the record.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import dataclass, replace
from typing import Final

from dray.deploy.git_remotes import normalize_remote
from dray.errors import NotFound
from dray.model import ContentKind, ContentRef, ProjectSource
from dray.scheduler.access.core.policy.enforcement import find_tenant
from dray.scheduler.access.core.policy.limits import list_tenants
from dray.scheduler.commands.core.draft import Draft
from dray.scheduler.state.core.revision_files import list_mounted_files
from dray.scheduler.store.core.keys import KeyKind, content_key, parse_key, prefix_of
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.snapshot import Snapshot
from dray.scheduler.store.interface import KEY_BYTES_MAX, TXN_KEYS_MAX, Delete, Put
from dray.views import RemoveKeptSecretResponse, User

_DIGEST_DIGITS: Final = 12
_REPOSITORIES_MAX: Final = 5
_TENANTS_MAX: Final = 24  # with the repositories, 380 bytes of a key


@dataclass(frozen=True, slots=True)
class KeptSecret:
    """The copy of a secret that has left its project.

    Attributes:
        repositories: Digests of the project's git remotes, `origin` first; empty: unknown.
        tenants: Digests of the tenants who could change the project.
    """

    store_key: str
    project: str
    ref: ContentRef
    repositories: tuple[str, ...]
    tenants: tuple[str, ...]

    def is_for_source(self, source: ProjectSource | None) -> bool:
        """Return whether files may be the project's; see `are_same_repository` about forks."""
        old, new = self.repositories, _identify_repositories(source)
        return not (old and new) or old[0] in new or new[0] in old


def list_kept_secrets(snapshot: Snapshot, project: str, user: str) -> list[KeptSecret]:
    """Return the copies that a user may know of; an empty `project` stands for all.

    A tenant who gets a project's name later does not get what others have left under it.
    """
    prefix = prefix_of(KeyKind.CONTENT) + (f"{project}:" if project else "")
    tenant, kept = find_tenant(snapshot, user), []
    for store_key, ref in snapshot.contents.items():
        parsed = parse_key(store_key) if store_key.startswith(prefix) else None
        if parsed is None or parsed.parts[0].count(":") != 2:
            continue
        name, *owner = parsed.parts[0].split(":")
        repositories, tenants = (tuple(filter(None, part.split("+"))) for part in owner)
        if tenant is None or _identify_tenant(tenant) in tenants:
            kept.append(KeptSecret(store_key, name, ref, repositories, tenants))
    return kept


def list_own_secrets(record: ProjectRecord | None) -> list[ContentRef]:
    """Return the secrets whose values are a project's; a copy of another project's is not."""
    if record is None:
        return []
    borrowed = {entry.name for entry in record.borrowed if entry.kind == "secret"}
    # `dray secrets set` may have given an external secret its value.
    own = {
        secret.key
        for secret in record.spec.secrets
        if not secret.external
        or (secret.name == f"{record.spec.name}_{secret.key}" and secret.name not in borrowed)
    }
    return [ref for ref in record.contents if ref.kind is ContentKind.SECRET and ref.key in own]


def list_deployed_secrets(snapshot: Snapshot, project: str) -> list[ContentRef]:
    """Return a project's own secrets; they have left a project that is being removed."""
    record = snapshot.projects.get(project)
    return [] if record is None or record.is_removing else list_own_secrets(record)


def list_filled_keys(
    snapshot: Snapshot, project: str, user: str, source: ProjectSource | None
) -> frozenset[str]:
    """Return the keys of the secrets of a project that have a value for some files."""
    kept = (s.ref for s in list_kept_secrets(snapshot, project, user) if s.is_for_source(source))
    refs = {ref.key: ref for ref in (*kept, *list_deployed_secrets(snapshot, project))}
    return frozenset(key for key, ref in refs.items() if ref.size_bytes)


def keep_departed_secrets(
    snapshot: Snapshot,
    draft: Draft,
    user: str,
    get_stored: Callable[[ContentRef], bytes | None],
    removed_paths: Collection[str] = (),
    restored: Iterable[ContentRef] = (),
) -> Draft:
    """Add copies of the secrets that a project's write drops, and delete those that are obsolete.

    Args:
        get_stored: Returns the encrypted record of one of the project's secrets.
        removed_paths: What the caller removes by name, such as "secrets.password".
        restored: The kept secrets that it gets back, or gives a new value.
    """
    project = draft.project
    before = list_deployed_secrets(snapshot, project)
    after = list_deployed_secrets(draft.snapshot_after, project)
    staying = {ref.key for ref in after}
    departed = [
        ref
        for ref in before
        if ref.size_bytes and ref.key not in staying and f"secrets.{ref.key}" not in removed_paths
    ]
    puts = tuple(_build_copies(snapshot, project, user, departed, get_stored)) if departed else ()
    draft = replace(draft, prerequisite_puts=(*draft.prerequisite_puts, *puts))
    # Only with a change of the project, which makes a concurrent removal store its copies again.
    if before == after:
        return draft
    # A digest is salted, so only a copy of this very secret has the same one.
    digests = {ref.digest for ref in (*before, *restored)}
    copied = {put.key for put in puts}
    deletes = tuple(
        Delete(secret.store_key)
        for secret in list_kept_secrets(snapshot, project, "")
        if secret.ref.digest in digests and secret.store_key not in copied
    )
    return _add_deletes(draft, deletes)


def _add_deletes(draft: Draft, deletes: tuple[Delete, ...]) -> Draft:
    """Add the deletions that fit into a write; a copy that stays is listed, and can be removed."""
    if draft.staged_operations:
        return replace(draft, staged_operations=(*draft.staged_operations, *deletes))
    spare = TXN_KEYS_MAX - 1 - len(draft.operations)  # one key stores the response
    return replace(draft, operations=(*draft.operations, *deletes[:spare]))


def remove_kept_secret(snapshot: Snapshot, project: str, key: str, user: str) -> Draft:
    """Draft the deletion of a kept secret, with the history of its values.

    Raises:
        NotFound: None is kept that the user may know of.
    """
    kept = [
        secret for secret in list_kept_secrets(snapshot, project, user) if secret.ref.key == key
    ]
    if not kept:
        raise NotFound(f"project {project} has no secret {key[:200]}", hint="see `dray secrets ls`")
    deletes = tuple(Delete(secret.store_key) for secret in kept[: TXN_KEYS_MAX - 1])
    return Draft((), deletes, snapshot, RemoveKeptSecretResponse())


def describe_foreign_secret(project: str, key: str) -> str:
    """Return the warning for a deployment that does not get a kept secret."""
    return (
        f"secrets.{key}: the cluster keeps a value of a project {project} from another git "
        "repository, which is not used. If that is the same project, add its old address as a "
        "remote of this checkout"
    )


def _build_copies(
    snapshot: Snapshot,
    project: str,
    user: str,
    secrets: Iterable[ContentRef],
    get_stored: Callable[[ContentRef], bytes | None],
) -> Iterator[Put]:
    """Yield the copies of secrets, except those of private files, which the checkout has."""
    records = (*snapshot.services.values(), *snapshot.revisions.values())
    files = {
        ref.key
        for record in records
        if record.project == project
        for ref in list_mounted_files(snapshot, record)
        if ref.kind is ContentKind.SECRET
    }
    stored = snapshot.projects[project]
    tenants = sorted(list_tenants(snapshot, project), key=lambda t: t.name not in (user, stored.by))
    owner = (
        project,
        "+".join(_identify_repositories(stored.source)),
        "+".join(map(_identify_tenant, tenants[:_TENANTS_MAX])),
    )
    for ref in secrets:
        store_key = content_key(":".join(owner), ref.kind, ref.key, ref.digest)
        if ref.key not in files and len(store_key) <= KEY_BYTES_MAX and (value := get_stored(ref)):
            yield Put(store_key, value)


def _identify_repositories(source: ProjectSource | None) -> tuple[str, ...]:
    """Return digests of the remotes' paths; a host may be an alias of `~/.ssh/config`."""
    remotes = (normalize_remote(source.git_url), *source.git_remotes) if source else ()
    paths = [remote.partition("/")[2] for remote in remotes if remote]
    return tuple(map(_compute_digest, paths[:_REPOSITORIES_MAX]))


def _identify_tenant(tenant: User) -> str:
    """Return a digest that a later user of the same name does not have."""
    return _compute_digest(f"{tenant.name} {tenant.created_unix_s!r}")


def _compute_digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:_DIGEST_DIGITS]
