"""Decides which configs, secrets and credentials ("contents") an apply must store.

Each is stored under a digest of its content before the project that refers to it. Until then it has
no effect, so the project's own write stays one transaction. The digest of a secret includes a
random salt, so that it reveals nothing; the salt is kept as long as the content.
"""

from __future__ import annotations

import dataclasses
import hashlib
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from dray.errors import InvalidRequest, NotFound, ResourceExhausted
from dray.model import ConfigSpec, ContentKind, ContentRef, ProjectSpec, SecretSpec
from dray.scheduler.store.core.codec import encode
from dray.scheduler.store.core.keys import content_key
from dray.scheduler.store.core.records import ContentRecord, ProjectRecord
from dray.scheduler.store.interface import Put

AUTH_BYTES_MAX: Final = 65_536
CONTENTS_MAX: Final = 1_000  # configs, secrets and credentials of one project
_SALT_BYTES: Final = 16
_REGISTRY_HOST_PATTERN: Final = re.compile(
    r"[A-Za-z0-9.-]{1,253}(:[0-9]{1,5})?|\[[0-9a-fA-F:]+\](:[0-9]{1,5})?"
)

StoredContents: TypeAlias = Mapping[tuple[ContentKind, str], ContentRecord]
"""The stored contents, by kind and: key (the project's), "name:…" (other projects'), or "earlier:…"
(private files that services still run with)."""


@dataclass(frozen=True, slots=True)
class ContentsChange:
    """What a project refers to afterwards, and what must be stored before it does."""

    refs: tuple[ContentRef, ...]
    puts: tuple[Put, ...]


def without_services_and_contents(spec: ProjectSpec) -> ProjectSpec:
    """Return a project as its record keeps it: no services, no bytes of configs and secrets."""
    return dataclasses.replace(
        spec,
        services=(),
        configs=tuple(dataclasses.replace(config, content=b"") for config in spec.configs),
        secrets=tuple(dataclasses.replace(secret, content=b"") for secret in spec.secrets),
    )


def with_stored_secrets(
    spec: ProjectSpec,
    project: ProjectRecord | None,
    known: StoredContents,
    restored: Collection[str] = (),
) -> ProjectSpec:
    """Give each secret with a `stored_key` the value that its project has under that key.

    An external secret does not count: its owner could not withdraw a copy.

    Args:
        restored: The keys of the kept secrets in `known`.

    Raises:
        NotFound: The project has none.
    """
    own = {secret.key for secret in project.spec.secrets if not secret.external} if project else ()
    secrets = []
    for secret in spec.secrets:
        if not secret.stored_key:
            secrets.append(secret)
        elif (secret.stored_key in own or secret.stored_key in restored) and (
            record := known.get((ContentKind.SECRET, secret.stored_key))
        ):
            secrets.append(dataclasses.replace(secret, content=record.content, stored_key=""))
        else:
            key = secret.stored_key[:100]
            raise NotFound(
                f"project {spec.name} has no value for the secret {key}",
                hint=f"store one with `dray secrets set {spec.name}/{key}`",
                context={"field": f"secrets.{secret.key}"},
            )
    return dataclasses.replace(spec, secrets=tuple(secrets))


def with_relabeled_entries(
    spec: ProjectSpec, relabeled: ProjectSpec, stored: ProjectSpec, known: StoredContents
) -> ProjectSpec:
    """Add stored configs and secrets to a partial project, with their contents and new labels.

    Args:
        relabeled: The configs and secrets whose labels are set.
        stored: The project as its record keeps it.

    Raises:
        NotFound: The project does not define one of them.
        InvalidRequest: One has a content that differs from the stored one.
    """
    configs = _relabel(ContentKind.CONFIG, relabeled.configs, stored.configs, known)
    secrets = _relabel(ContentKind.SECRET, relabeled.secrets, stored.secrets, known)
    return dataclasses.replace(
        spec, configs=(*spec.configs, *configs), secrets=(*spec.secrets, *secrets)
    )


def _relabel[Entry: (ConfigSpec, SecretSpec)](
    kind: ContentKind, requested: Sequence[Entry], stored: Sequence[Entry], known: StoredContents
) -> Iterator[Entry]:
    word = kind.name.lower()
    defined = {entry.key: entry for entry in stored if not entry.external}
    for entry in requested:
        old, record = defined.get(entry.key), known.get((kind, entry.key))
        if old is None or record is None:
            raise NotFound(f"the project defines no {word} {entry.key[:100]!r}")
        if entry.content not in (b"", record.content):
            raise InvalidRequest(
                f"the data of {word} {old.name} cannot be changed: "
                "only updates to Labels are allowed",
                hint=f"create a new {word}, and update the services to use it",
                context={"field": f"{word}s.{entry.key}.content"},
            )
        yield dataclasses.replace(old, content=record.content, labels=entry.labels)


def plan_contents(
    spec: ProjectSpec,
    credentials: Mapping[str, bytes],
    known: StoredContents,
    *,
    now_unix_s: float,
    random_bytes: Callable[[int], bytes],
    seal: Callable[[ContentRecord], ContentRecord] = lambda record: record,
    histories: Mapping[str, bytes] | None = None,
    restored: Collection[str] = (),
) -> ContentsChange:
    """Return what a project refers to.

    Args:
        spec: The project as asked for, with its contents.
        credentials: By registry; an empty one is forgotten, one that is not named stays.
        seal: Turns a record into the form that is stored.
        histories: The new `ContentRecord.history` of secrets, by key.
        restored: The keys of the kept secrets in `known`, which the project has yet to store.

    Raises:
        InvalidRequest: A registry's name or its credentials are malformed.
        NotFound: An external config or secret does not exist in the cluster.
    """
    refs: list[ContentRef] = []
    puts: list[Put] = []

    def keep(record: ContentRecord) -> None:
        ref = record.ref
        refs.append(ref)
        if ref.kind is ContentKind.SECRET and histories and ref.key in histories:
            record = dataclasses.replace(record, history=histories[ref.key])
        is_restored = ref.kind is ContentKind.SECRET and ref.key in restored
        if is_restored or known.get((ref.kind, ref.key)) != record:
            key = content_key(spec.name, ref.kind, ref.key, ref.digest)
            puts.append(Put(key, encode(seal(record))))

    for kind, entries in ((ContentKind.CONFIG, spec.configs), (ContentKind.SECRET, spec.secrets)):
        for entry in entries:
            content, driver = entry.content, entry.template_driver
            if entry.external:
                external = _find_external(entry, kind, known)
                content, driver = external.content, driver or external.ref.template_driver
            wanted = ContentRef(kind, entry.key, entry.name, b"", 0, driver)
            keep(_content_record(wanted, content, known, now_unix_s, random_bytes))
    for registry, auth in sorted(_merge_credentials(credentials, known).items()):
        wanted = ContentRef(ContentKind.REGISTRY_AUTH, registry)
        keep(_content_record(wanted, auth, known, now_unix_s, random_bytes))
    if len(refs) > CONTENTS_MAX:
        raise ResourceExhausted(
            f"project {spec.name} has {len(refs)} configs, secrets and credentials; "
            f"the limit is {CONTENTS_MAX}"
        )
    return ContentsChange(tuple(refs), tuple(puts))


def _find_external(
    entry: ConfigSpec | SecretSpec, kind: ContentKind, known: StoredContents
) -> ContentRecord:
    """Return what another project made, found by its full name."""
    record = known.get((kind, f"name:{entry.name}")) or known.get((kind, entry.key))
    if record is None:
        word = kind.name.lower()
        raise NotFound(
            f"{word}s.{entry.key} is external, and no project of the cluster has a {word} "
            f"named {entry.name!r}",
            hint=f"deploy the project that has it first, or give the {word} a content",
            context={"field": f"{word}s.{entry.key}"},
        )
    return record


def _merge_credentials(given: Mapping[str, bytes], known: StoredContents) -> dict[str, bytes]:
    credentials = {
        key: record.content
        for (kind, key), record in known.items()
        if kind is ContentKind.REGISTRY_AUTH
    }
    for registry, auth in given.items():
        if _REGISTRY_HOST_PATTERN.fullmatch(registry) is None:
            raise InvalidRequest(f"{registry[:100]!r} is not a registry host")
        if len(auth) > AUTH_BYTES_MAX:
            raise InvalidRequest(
                f"the credentials for {registry} have {len(auth)} bytes; "
                f"the limit is {AUTH_BYTES_MAX}"
            )
        credentials.pop(registry, None)
        if auth:
            credentials[registry] = auth
    return credentials


def _content_record(
    wanted: ContentRef,
    content: bytes,
    known: StoredContents,
    now_unix_s: float,
    random_bytes: Callable[[int], bytes],
) -> ContentRecord:
    """Return a record of that content: the one that is stored, if it holds the same."""
    old = known.get((wanted.kind, wanted.key))
    if old is not None and old.content == content:
        ref = dataclasses.replace(wanted, digest=old.ref.digest, size_bytes=len(content))
        return old if ref == old.ref else dataclasses.replace(old, ref=ref)
    # A restored private file gets its earlier digest, so that its tasks are not replaced.
    earlier_salts = (
        record.salt
        for (_, name), record in known.items()
        if name.startswith("earlier:")
        if (record.ref.kind, record.ref.key, record.content) == (wanted.kind, wanted.key, content)
    )
    salt = b""
    if wanted.kind is not ContentKind.CONFIG:
        salt = next(earlier_salts, None) or random_bytes(_SALT_BYTES)
    digest = hashlib.sha256(salt + content).digest()
    ref = dataclasses.replace(wanted, digest=digest, size_bytes=len(content))
    return ContentRecord(ref, content, salt, 0, now_unix_s)
