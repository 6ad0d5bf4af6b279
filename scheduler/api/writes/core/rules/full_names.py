"""Refuses networks, volumes, configs and secrets whose default name collides across projects.

The default name is the project's name, an underscore and the key. Project names may contain
underscores, so `data` of `my_shop` collides with `shop_data` of `my`. Two projects that choose the
same `name:` on purpose share the object.
"""

from __future__ import annotations

from typing import Final

from dray.errors import AlreadyExists
from dray.model import ProjectSpec
from dray.scheduler.store.core.snapshot import Snapshot

__all__ = ["check_full_names"]

_SECTIONS: Final = ("networks", "volumes", "configs", "secrets")


def check_full_names(snapshot: Snapshot, spec: ProjectSpec) -> None:
    """Refuse a project if one of its default names belongs to another project.

    Raises:
        AlreadyExists: With the path of the entry in `context["field"]`.
    """
    for section in _SECTIONS:
        for entry in getattr(spec, section):
            if entry.external or entry.name != f"{spec.name}_{entry.key}":
                continue
            other = _colliding_project(snapshot, spec.name, section, entry.name)
            if other:
                field = f"{section}.{entry.key}"
                raise AlreadyExists(
                    f"{field} would be called {entry.name}, which project {other} has already",
                    hint="give it another `name:`",
                    context={"field": field},
                )


def _colliding_project(snapshot: Snapshot, project: str, section: str, name: str) -> str:
    """Return the other project that has something of this full name by default, or nothing."""
    split = name.find("_")
    while split >= 0:
        owner, key = name[:split], name[split + 1 :]
        record = snapshot.projects.get(owner) if owner != project else None
        entries = getattr(record.spec, section) if record else ()
        if any(entry.key == key and entry.name == name and not entry.external for entry in entries):
            return owner
        split = name.find("_", split + 1)
    return ""
