"""Warns when a deployment publishes a database on all addresses. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from dray.cluster.notices import Notice, NoticeKind
from dray.data.databases import is_store
from dray.model import ProjectSpec, PublishedPort, PublishMode, ServiceSpec

# PostgreSQL, MySQL, SQL Server, Oracle, MongoDB, Redis, Memcached, Elasticsearch, Cassandra,
# CockroachDB, CouchDB, Neo4j and etcd.
_DATABASE_PORTS: Final = frozenset(
    {5432, 3306, 1433, 1521, 27017, 6379, 11211, 9200, 9042, 26257, 5984, 7687, 2379}
)
_ALL_ADDRESSES: Final = ("", "0.0.0.0", "::")  # noqa: S104 - compared, not bound


def list_open_databases(deployed: ProjectSpec | None, project: ProjectSpec) -> list[Notice]:
    """Return a notice for each such port; `deployed` is the project before the deployment."""
    known = {
        (service.name, published, port.target)
        for service in (deployed.services if deployed else ())
        for port in _find_open_ports(service)
        for published in (port.published, 0)  # 0: the cluster has chosen it
    }
    notices = []
    for service in project.services:
        for port in _find_open_ports(service):
            where = "its node" if port.mode is PublishMode.HOST else "every node"
            number = port.published or port.target
            text = (
                f"{service.name} publishes a database's port {number} on all addresses of "
                f"{where}, and ufw does not close it; services reach it without `ports`, and "
                f'"127.0.0.1:{number}:{port.target}" keeps other hosts out'
            )
            is_deployed = (service.name, port.published, port.target) in known
            subject = f"{service.name}:{number}"
            notices.append(Notice(NoticeKind.OPEN_DATABASE, subject, text, where, is_deployed))
    return notices


def _find_open_ports(service: ServiceSpec) -> Iterator[PublishedPort]:
    ports = [port for port in service.ports if port.host_ip in _ALL_ADDRESSES]
    is_server = bool(ports) and is_store(service.task.container)
    return (port for port in ports if is_server or port.target in _DATABASE_PORTS)
