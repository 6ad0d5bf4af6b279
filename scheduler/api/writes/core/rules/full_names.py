"""Refuses networks, volumes, configs and secrets whose full name another project has by chance.

Their full name is the project's, an underscore and the key, and a project's name may have
underscores: `data` of `my_shop` is called like `shop_data` of `my`. Two projects that name one
thing on purpose, with `name:`, share it.
"""

from __future__ import annotations

from typing import Final

from dray.errors import AlreadyExists
from dray.model import ProjectSpec
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["check_full_names"]

_SECTIONS: Final = ("networks", "volumes", "configs", "secrets")


def check_full_names(snapshot: Snapshot, spec: ProjectSpec) -> None:
    """Refuse a project if something of it would be another project's.

    Raises:
        AlreadyExists: With the path of the entry in `context["field"]`.
    """
    for section in _SECTIONS:
        for entry in getattr(spec, section):
            if entry.external or entry.name != f"{spec.name}_{entry.key}":
                continue
            other = _other(snapshot, spec.name, section, entry.name)
            if other:
                field = f"{section}.{entry.key}"
                raise AlreadyExists(
                    f"{field} would be called {entry.name}, which project {other} has already",
                    hint="give it another `name:`",
                    context={"field": field},
                )


def _other(snapshot: Snapshot, project: str, section: str, name: str) -> str:
    """Return the other project that has something of this full name by default, or nothing."""
    at = name.find("_")
    while at >= 0:
        owner, key = name[:at], name[at + 1 :]
        record = snapshot.projects.get(owner) if owner != project else None
        entries = getattr(record.spec, section) if record else ()
        if any(each.key == key and each.name == name and not each.external for each in entries):
            return owner
        at = name.find("_", at + 1)
    return ""
