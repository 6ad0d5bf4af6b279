"""Looks up the project, service, revision or node that a request names.

A missing object raises NotFound with a hint at what exists; an unreadable record is also refused.
"""

from __future__ import annotations

import dataclasses
from typing import Any, Final

from dray.cluster.etcd_directories import OWN_FOLDER
from dray.cluster.ports import STORE_PORT
from dray.errors import FailedPrecondition, InvalidRequest, NotFound
from dray.model import NodeRecord, ProjectSpec, ServiceKey, ServiceRecord, ServiceRevision
from dray.names import NodeId, is_id
from dray.scheduler.planning.reconcile.damage import describe_corrupt_record, find_corrupt_records
from dray.scheduler.store.core.keys import assignment_key, node_key
from dray.scheduler.store.core.records import ProjectRecord
from dray.scheduler.store.core.revisions import list_older_revisions
from dray.scheduler.store.core.snapshot import Snapshot

_QUOTED_NAME_CHARS_MAX: Final = 100  # characters of a name that does not exist
_MANAGER_DIRECTORY: Final = OWN_FOLDER.rpartition("/")[0]
_MANAGED_ETCDCTL_FLAGS: Final = (
    f"--endpoints https://127.0.0.1:{STORE_PORT} --cacert {_MANAGER_DIRECTORY}/store-ca.pem "
    f"--cert {_MANAGER_DIRECTORY}/store.pem --key {_MANAGER_DIRECTORY}/store.key"
)

_PROJECT_FIELD_PATHS: Final = (  # where requests name their project
    ("project",),
    ("query", "project"),
    ("start", "target", "project"),
    ("options", "target", "project"),
    ("options", "volume", "project"),
    ("target", "target", "project"),
)


def find_project(snapshot: Snapshot, name: str) -> ProjectRecord:
    """Return a project.

    Raises:
        NotFound: There is none of that name.
        FailedPrecondition: Its record cannot be read.
    """
    record = snapshot.projects.get(name)
    if record is None:
        refuse_if_unreadable(snapshot, project=name)
        quoted = name[:_QUOTED_NAME_CHARS_MAX]
        raise NotFound(f"there is no project {quoted!r}", hint="see `dray ls`")
    return record


def find_service(snapshot: Snapshot, project: str, name: str) -> ServiceRecord:
    """Return the newest revision of a service.

    Raises:
        NotFound: There is no such service; the hint names those of its project.
        FailedPrecondition: Something of its project cannot be read.
    """
    find_project(snapshot, project)
    record = snapshot.services.get(ServiceKey(project, name))
    if record is None:
        refuse_if_unreadable(snapshot, project=project)
        names = ", ".join(sorted(services_of(snapshot, project))) or "none"
        quoted = name[:_QUOTED_NAME_CHARS_MAX]
        raise NotFound(
            f"there is no service {quoted!r} in project {project}", hint=f"it has: {names}"
        )
    return record


def services_of(
    snapshot: Snapshot, project: str, *, with_runs: bool = False
) -> dict[str, ServiceRecord]:
    """Return the newest revisions of a project's services, by name.

    Args:
        with_runs: With the runs of jobs, which no file names.
    """
    return {
        key.service: record
        for key, record in snapshot.services.items()
        if key.project == project and (with_runs or record.spec.dray.run is None)
    }


def project_spec(snapshot: Snapshot, project: str) -> ProjectSpec:
    """Return an existing project's desired spec, without config and secret contents."""
    services = sorted(services_of(snapshot, project).items())
    spec = snapshot.projects[project].spec
    return dataclasses.replace(spec, services=tuple(record.spec for _, record in services))


def find_revision(snapshot: Snapshot, newest: ServiceRecord, number: int) -> ServiceRecord:
    """Return a revision of a service by its number.

    Raises:
        NotFound: It is not kept, or never was; the hint names those that are.
    """
    if number == newest.revision:
        return newest
    key = ServiceKey(newest.project, newest.spec.name)
    record = snapshot.revisions.get((key, ServiceRevision(number)))
    if record is None or number > newest.revision:
        kept = ", ".join(
            str(revision.revision) for revision in reversed(revisions_of(snapshot, newest))
        )
        raise NotFound(
            f"service {key.project}/{key.service} has no revision {number}", hint=f"it has: {kept}"
        )
    return record


def revisions_of(snapshot: Snapshot, newest: ServiceRecord) -> list[ServiceRecord]:
    """Return the kept revisions of a service, newest first."""
    key = ServiceKey(newest.project, newest.spec.name)
    older = list_older_revisions(snapshot, key)
    return [newest, *(record for record in older if record.revision < newest.revision)]


def find_node(snapshot: Snapshot, name: str) -> NodeRecord:
    """Return a node by its name or id.

    Raises:
        InvalidRequest: The name is empty.
        NotFound: There is none of that name.
    """
    if not name:
        raise InvalidRequest("no node is named", hint="see `dray node ls`")
    if is_id(name) and NodeId(name) in snapshot.nodes:
        return snapshot.nodes[NodeId(name)]
    owner = snapshot.node_names.get(name)
    if owner is not None and owner in snapshot.nodes:
        return snapshot.nodes[owner]
    for record in snapshot.nodes.values():
        if record.name == name:
            return record
    quoted = name[:_QUOTED_NAME_CHARS_MAX]
    raise NotFound(f"there is no node {quoted!r}", hint="see `dray node ls`")


def refuse_if_unreadable(
    snapshot: Snapshot, *, project: str = "", node_id: NodeId | None = None
) -> None:
    """Refuse a request about a project or node of which a stored value cannot be read.

    Raises:
        FailedPrecondition: The message names the value: nothing of it is overwritten or deleted.
    """
    if not snapshot.damaged:
        return
    if node_id is not None:
        keys = {node_key(node_id), assignment_key(node_id)} & snapshot.damaged.keys()
        key, subject = next(iter(sorted(keys)), ""), "this node"
    else:
        key, subject = (
            find_corrupt_records(snapshot).corrupt_key_by_project.get(project, ""),
            f"project {project}",
        )
    if key:
        raise FailedPrecondition(
            f"{subject} is left unchanged: {describe_corrupt_record(snapshot, key)}",
            hint="upgrade this scheduler if a newer one wrote it; otherwise restore etcd from a "
            f"backup, or delete the value with `etcdctl del {key}`; with managed etcd, run it on "
            f"a manager and add `{_MANAGED_ETCDCTL_FLAGS}`",
        )


def project_of_request(request: Any) -> str:
    """Return the project that a call concerns; empty: none, or only its task's id is known."""
    for path in _PROJECT_FIELD_PATHS:
        value = request
        for name in path:
            value = getattr(value, name, None)
        name = value if isinstance(value, str) else getattr(value, "name", "")
        if name:
            return str(name)
    return ""
