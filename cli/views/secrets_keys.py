"""Formats the keys that encrypt secrets, and the progress of a key rotation."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from dray.cli.views.tables import Table
from dray.cli.views.text import format_age, format_timestamp

if TYPE_CHECKING:
    from dray.views import GetSecretsKeysResponse, SecretsKey

__all__ = ["SecretsKeysView"]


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
