"""Reads the secrets and host names that would be lost when this host leaves its cluster.

It reads only what root on this host can read anyway: the files of the node's containers, and on a
manager the store. No API returns a secret.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final

from dray.errors import DrayError
from dray.host.export.core import index_hostnames
from dray.host.export.secret_files import (
    SecretFile,
    name_secret_file,
    parse_owner,
    read_secret_file,
)
from dray.host.layout import HostLayout
from dray.host.settings_files import read_scheduler_settings
from dray.model import ContentKind, ContentRef, FileMount, ServiceKey
from dray.names import ClusterId, format_default_hostname
from dray.node.agent.tasks.contents import is_written_secret, shift_owner
from dray.node.runtime.core.volumes import LABEL_VOLUME_CLUSTER, LABEL_VOLUME_PROJECT
from dray.node.runtime.docker.adapter import DockerRuntime
from dray.node.runtime.docker.core.create_request import RESOLV_CONF
from dray.node.runtime.interface import Runtime
from dray.node.volumes.directories import fetch_userns_offset
from dray.tls import Tls, TlsFiles, read_authority
from dray.utils import strict_path
lazy from dray.scheduler.commands.core.rules.kept_secrets import list_kept_secrets
lazy from dray.scheduler.state.core.lookup import services_of
lazy from dray.scheduler.store.core.codec import decode_as
lazy from dray.scheduler.store.core.keys import KEY_ROOT, content_key
lazy from dray.scheduler.store.core.records import ContentRecord
lazy from dray.scheduler.store.core.sealing import Sealer, read_keys
lazy from dray.scheduler.store.core.tables import StoreTables, decode_change
lazy from dray.scheduler.store.etcd import EtcdCredentials, EtcdStore
lazy from dray.scheduler.store.interface import Change

if TYPE_CHECKING:
    from dray.node.commands.cleanup import NodeInstallation
    from dray.scheduler.store.core.snapshot import Snapshot
    from dray.scheduler.store.interface import Store

_STORE_TIMEOUT_S: Final = 20.0


@dataclass(slots=True)
class Belongings:
    """What the projects of this host need under Compose, besides their volumes.

    Attributes:
        projects: Those that have containers or volumes here.
        secrets: By `name_secret_file`.
        hostnames: By project and service, unless it is the default one of the first slot.
        warnings: What could not be read.
    """

    projects: set[str] = field(default_factory=set)
    secrets: dict[str, SecretFile] = field(default_factory=dict)
    hostnames: dict[str, dict[str, str]] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)


async def read_belongings(layout: HostLayout, node: NodeInstallation) -> Belongings:
    """Return what this host has. A host must be able to leave a broken cluster, so this warns."""
    runtime = DockerRuntime(node.engine_socket)
    try:
        found = await read_containers(runtime, ClusterId(node.cluster_id), node.run_dir)
        offset = await fetch_userns_offset(runtime)
    finally:
        await runtime.close()
    if await asyncio.to_thread(strict_path.exists, layout.scheduler_settings_file):
        try:
            async with asyncio.timeout(_STORE_TIMEOUT_S), _open_store(layout) as (store, sealer):
                await add_stored(found, store, sealer, node.node_id, offset)
        except (DrayError, TimeoutError) as error:
            reason = str(error) or f"no response within {_STORE_TIMEOUT_S:g} s"
            found.warnings.append(
                f"only the secrets of this host's containers are saved: etcd: {reason}"
            )
    return found


async def read_containers(runtime: Runtime, cluster_id: ClusterId, run_dir: Path) -> Belongings:
    """Return the secrets and host names of the node's containers, also of stopped ones."""
    found = Belongings()
    for volume in await runtime.list_volumes((LABEL_VOLUME_CLUSTER, cluster_id)):
        found.projects.add(dict(volume.labels).get(LABEL_VOLUME_PROJECT, ""))
    containers = await runtime.list_containers(cluster_id)
    lender_ids = {joined for container in containers for joined in container.joined_ids}
    first_slots: dict[ServiceKey, int] = {}  # Compose can give a name to only one replica
    for slot in (container.identity.slot for container in containers if container.identity):
        first_slots[slot.service_key] = min(slot.slot, first_slots.get(slot.service_key, slot.slot))
    for container in sorted(containers, key=lambda one: one.started_unix_s):  # the last one wins
        setup = await runtime.read_setup(container.container_id)
        if container.identity is None or setup is None or container.damage:
            continue
        slot = container.identity.slot
        project, service = slot.project, slot.service
        found.projects.add(project)
        for target, source in container.mount_sources:
            is_secret = await asyncio.to_thread(is_written_secret, Path(source), run_dir)
            if is_secret and (file := await asyncio.to_thread(read_secret_file, Path(source))):
                found.secrets[name_secret_file(project, target, service)] = file
        mounts = (mount for mount in setup.spec.mounts if mount.target != RESOLV_CONF)
        writes = any(mount.source and not mount.read_only for mount in mounts)
        hostname = setup.spec.hostname
        is_special = hostname != format_default_hostname(service, 1)
        may_name_data = writes or container.container_id in lender_ids
        if hostname and is_special and may_name_data and slot.slot == first_slots[slot.service_key]:
            found.hostnames.setdefault(project, {})[service] = hostname
    return found


async def add_stored(
    found: Belongings, store: Store, sealer: Sealer, node_id: str, offset: tuple[int, int]
) -> None:
    """Add the stored secrets of this host's projects; of all, if the cluster ends with this host.

    Args:
        offset: The ids that are root's in containers.
    """
    listing, tables = await store.list(KEY_ROOT), StoreTables()
    items = {item.key: item for item in listing.items}
    tables.apply(filter(None, (decode_change(Change(*pair)) for pair in items.items())))
    if not tables.has_cluster:
        return
    snapshot = tables.snapshot(listing.revision)
    is_last = not any(n.is_manager and n.node_id != node_id for n in snapshot.nodes.values())

    def is_wanted(project: str) -> bool:
        return is_last or project in found.projects

    for name, key, mount, is_remapped in _list_stored_secrets(snapshot, is_wanted):
        try:
            content = sealer.unseal(decode_as(items[key], ContentRecord)).content
        except (DrayError, KeyError) as error:
            found.warnings.append(f"the secret {name} cannot be read from etcd: {error}")
            continue
        owner = shift_owner(parse_owner(mount), offset if is_remapped else (0, 0))
        found.secrets[name] = SecretFile(content, mount.mode, *owner)
    for project, takeover in snapshot.takeovers.items():
        if takeover.hostnames and is_wanted(project):
            imported = index_hostnames(takeover.hostnames)
            found.hostnames[project] = imported | found.hostnames.get(project, {})


def _list_stored_secrets(
    snapshot: Snapshot, is_wanted: Callable[[str], bool]
) -> Iterator[tuple[str, str, FileMount, bool]]:
    """Yield each file's name, its key in the store, its mount, and whether ids are remapped."""
    unmounted = FileMount("", "")
    for kept in list_kept_secrets(snapshot, "", ""):
        if is_wanted(kept.project):
            yield name_secret_file(kept.project, kept.ref.key), kept.store_key, unmounted, False
    for project, record in snapshot.projects.items():
        refs = filter(_is_plain_secret, record.contents if is_wanted(project) else ())
        keys = {ref.key: content_key(project, ref.kind, ref.key, ref.digest) for ref in refs}
        unused = set(keys)
        for name, service in services_of(snapshot, project).items():
            container = service.spec.task.container
            for mount in (mount for mount in container.secrets if mount.source in keys):
                unused.discard(mount.source)
                file_name = name_secret_file(project, mount.target, name)
                yield file_name, keys[mount.source], mount, not container.security.userns_mode
        for key in sorted(unused):
            yield name_secret_file(project, key), keys[key], unmounted, False


def _is_plain_secret(ref: ContentRef) -> bool:
    """Only a container has the result of a template."""
    return ref.kind is ContentKind.SECRET and not ref.template_driver


@contextlib.asynccontextmanager
async def _open_store(layout: HostLayout) -> AsyncIterator[tuple[Store, Sealer]]:
    """Connect to etcd as this host's scheduler does."""
    settings = await asyncio.to_thread(read_scheduler_settings, layout)
    key_file, ca, user = settings.secrets_key, settings.etcd_ca, settings.etcd_user
    sealer = Sealer(await asyncio.to_thread(read_keys, key_file) if key_file else None)
    tls: Tls | None
    if ca and settings.etcd_cert and settings.etcd_key:
        tls = await asyncio.to_thread(TlsFiles(settings.etcd_cert, settings.etcd_key, ca).read)
    else:
        tls = await asyncio.to_thread(read_authority, ca) if ca else None
    login = EtcdCredentials(user, settings.etcd_password.get_secret_value()) if user else None
    addresses = [url.address for url in settings.etcd]
    store = EtcdStore(addresses, tls, insecure=settings.insecure, login=login)
    try:
        yield store, sealer
    finally:
        await store.close()
