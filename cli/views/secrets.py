"""Formats the secrets of projects, never their contents, and the keys that encrypt them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp

if TYPE_CHECKING:
    from dray.model import ServiceSpec
    from dray.views import GetProjectResponse, GetSecretsKeysResponse, SecretsKey, StoredSecret


@dataclass(frozen=True, slots=True)
class ListedSecret:
    """One entry of a project's `secrets:`.

    Attributes:
        key: Its key in the Compose file.
        name: Its full name in the cluster.
        is_external: It is a copy of another project's secret.
        used_by: The services that mount it, or use it as the certificate of a route.
        updated_unix_s: When the project got its current value; 0: unknown.
        is_kept: It has left its project, and is kept for a deployment that declares it again.
    """

    project: str
    key: str
    name: str
    is_external: bool
    used_by: tuple[str, ...]
    updated_unix_s: float
    is_kept: bool = False


def list_secrets(
    projects: Iterable[GetProjectResponse], kept: Iterable[StoredSecret] = ()
) -> list[ListedSecret]:
    """Return the secrets of projects, in their order and by key, and then the kept ones."""
    listed = []
    for reply in projects:
        spec = reply.spec
        assert spec is not None
        times = {time.key: time.updated_unix_s for time in reply.secret_times}
        users: dict[str, list[str]] = {}
        for service in spec.services:
            for key in _secret_names_used_by(service):
                users.setdefault(key, []).append(service.name)
        listed += [
            ListedSecret(
                spec.name,
                secret.key,
                secret.name,
                secret.external,
                tuple(users.get(secret.key, ())),
                times.get(secret.key, 0.0),
            )
            for secret in spec.secrets
        ]
    return listed + [
        ListedSecret(one.project, one.key, one.name, False, (), one.updated_unix_s, is_kept=True)
        for one in kept
    ]


def _secret_names_used_by(service: ServiceSpec) -> set[str]:
    mounted = {mount.source for mount in service.task.container.secrets}
    return mounted | {route.certificate for route in service.dray.ingress}


@dataclass(frozen=True, slots=True)
class SecretsView:
    """Secrets; `now_s` is the wall clock."""

    secrets: Sequence[ListedSecret]
    now_s: float

    def table(self) -> Table:
        """Return one row per secret."""
        rows = tuple(
            (
                secret.project,
                secret.key,
                f"{secret.name} (external)" if secret.is_external else secret.name,
                format_age(secret.updated_unix_s, self.now_s),
                "(kept, not deployed)" if secret.is_kept else ", ".join(secret.used_by),
            )
            for secret in self.secrets
        )
        columns = ("PROJECT", "SECRET", "NAME", "AGE", "USED BY")
        return Table(
            columns,
            rows,
            has_notes_column=True,
            optional_columns=("NAME",),
            empty_text="no secrets",
        )

    def to_json(self) -> object:
        """Return one object per secret; its keys are stable across versions."""
        return [
            {
                "project": secret.project,
                "key": secret.key,
                "name": secret.name,
                "is_external": secret.is_external,
                "is_kept": secret.is_kept,
                "used_by": list(secret.used_by),
                "updated": format_timestamp(secret.updated_unix_s) or None,
            }
            for secret in self.secrets
        ]


@dataclass(frozen=True, slots=True)
class SecretsKeysView:
    """The keys and the rotation's progress; `now_s` is the wall clock."""

    reply: GetSecretsKeysResponse
    now_s: float

    def table(self) -> Table:
        """Return one row per key, then what is left to do."""
        reply = self.reply
        rows = [(f"key {key.number:08x}", self._describe_key_state(key)) for key in reply.keys]
        rows.append(("values to encrypt again", str(reply.left) if reply.left else "nothing"))
        if reply.schedulers:
            rows.append(("schedulers without the newest key", ", ".join(reply.schedulers)))
        return Table(("ITEM", "STATUS"), tuple(rows))

    def _describe_key_state(self, key: SecretsKey) -> str:
        role = "encrypts and decrypts" if key.is_sealing else "decrypts"
        if not key.created_unix_s:
            return f"{role}; the first key"
        return f"{role}; created {format_age(key.created_unix_s, self.now_s)} ago"

    def to_json(self) -> object:
        """Return an object; its keys are stable across versions."""
        return {
            "keys": [
                {
                    "id": f"{key.number:08x}",
                    "created": format_timestamp(key.created_unix_s) if key.created_unix_s else None,
                    "sealing": key.is_sealing,
                }
                for key in self.reply.keys
            ],
            "left": self.reply.left,
            "schedulers": list(self.reply.schedulers),
        }
