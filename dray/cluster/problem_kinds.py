"""Defines the kinds of problems."""

import enum


class ProblemKind(enum.StrEnum):
    """The values of `Problem.kind` that this release reports.

    The field is a string, since an older client must be able to show a newer kind.
    """

    ADDRESS = "address"
    ALERTS = "alerts"
    BACKUP = "backup"
    CERTIFICATE = "certificate"
    CLUSTER = "cluster"
    CRASH_LOOP = "crash-loop"
    DATABASE = "database"
    DISK = "disk"
    DNS_RECORDS = "dns-records"
    JOB = "job"
    MEMORY = "memory"
    NODE = "node"
    NODE_DOWN = "node-down"
    PORT = "port"
    QUORUM = "quorum"
    REPLICAS = "replicas"
    REPLICATION = "replication"
    ROLLOUT = "rollout"
    ROUTE = "route"
    SYNC = "sync"
    VOLUME = "volume"
    ZONE_DOWN = "zone-down"
