"""Warns when an apply gives a service a new, empty volume in place of one with data."""

from __future__ import annotations

import posixpath
from collections.abc import Collection, Iterator

from dray.model import MountKind, is_in_engine
from dray.scheduler.planning.reconcile.data.users import DataMount, list_data_mounts
from dray.scheduler.state.core.lookup import services_of
from dray.scheduler.store.core.snapshot import Snapshot
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX, ValueScope, has_placeholders

__all__ = ["list_empty_volume_warnings"]


def list_empty_volume_warnings(
    before: Snapshot, after: Snapshot, project: str, orphans: Collection[str] = ()
) -> Iterator[str]:
    """Yield a warning for each new volume at a path where a service had data.

    A new service is compared with those that the apply removes or orphans: it may be one, renamed.
    """
    old, new = services_of(before, project), services_of(after, project)
    stored = {name: list_data_mounts(before, record) for name, record in old.items()}
    if not any(stored.values()):
        return
    with_data = {
        pin.volume
        for pin in before.volume_pins.values()
        if not pin.is_removed and (pin.is_made or pin.volume.startswith("/"))
    }
    gone = [m for name in sorted(old) if name not in new or name in orphans for m in stored[name]]
    reported = set()
    for name, record in sorted(new.items()):
        for mount in list_data_mounts(after, record):
            volume = mount.volume
            if volume is None or volume.external or mount.expand(1) in with_data:
                continue
            if not is_in_engine(volume.driver, volume.driver_opts) or volume.name in reported:
                continue
            for earlier in stored.get(name, gone):
                if _has_same_target(earlier, mount) and earlier.expand(1) in with_data:
                    reported.add(volume.name)
                    yield _describe_replacement(earlier, mount)
                    break


def _has_same_target(one: DataMount, other: DataMount) -> bool:
    return posixpath.normpath(one.mount.target) == posixpath.normpath(other.mount.target)


def _describe_replacement(old: DataMount, new: DataMount) -> str:
    name = old.expand(1)
    text = (
        f"{new.service.service} starts empty: {new.mount.target} gets the new volume "
        f"{new.expand(1)}, and the data stays in {name}. To keep it, "
    )
    if old.mount.kind is MountKind.BIND:
        return f"{text}mount {name} again, or copy it into the volume"
    # A template may depend on the service's name; the loader adds the replicas' suffix.
    kept = old.name.removesuffix(REPLICA_VOLUME_SUFFIX) if old.scope is ValueScope.SLOT else name
    value = f"'{kept}'" if has_placeholders(kept) else kept
    return f"{text}deploy with `name: {value}` under volumes.{new.mount.source}"
