"""Defines the support statuses of Compose keys, and the components that implement keys.

An executor is a component of dray. A key is supported ("honoured") when all of its executors are in
`AVAILABLE`, so a service never runs with a key silently dropped. A new executor is added to
`AVAILABLE` together with a test of its keys.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final

__all__ = ["AVAILABLE", "DEFAULT_NAME", "Executor", "KeySupport", "Treatment", "ValueSupport"]


class Executor(enum.Enum):
    """A component of dray that implements Compose keys; the value describes it."""

    LOADER = "the loader, when it reads the file"
    CLIENT_BUILD = "the client, before it deploys the project: builds and pushes images"
    STORE = "the cluster's store: kept with the service and shown"
    RECONCILE = "the leader's reconciler: slots of replicated services"
    RECONCILE_GLOBAL = "the leader's reconciler: one slot a node"
    JOBS = "the leader: jobs and their completions"
    CRON = "the leader: scheduled jobs"
    DEPENDENCIES = "the leader: order of start, and conditions"
    DEPENDENCY_OPTIONS = (
        "the leader: optional dependencies, and restarts after a dependency is replaced"
    )
    ROLLOUT = "the leader's rollouts: updates and rollbacks"
    DISRUPTION = "the leader: disruption budgets"
    AUTOSCALE = "the leader: automatic scaling"
    SINGLETON = "the leader and the node's guard: grants of singletons"
    PLACEMENT = "the leader's placement: CPU, memory, disk, pids, constraints, spreading"
    PLACEMENT_DEVICES = "the leader's placement: GPUs, devices and generic resources"
    GPU_CHOICE = "the leader and the node: which GPU, or share of one, a task gets"
    PLACEMENT_AFFINITY = "the leader's placement: near to and away from other tasks"
    PLACEMENT_PRIORITY = "the leader's placement: priorities and displacement"
    PLACEMENT_PORTS = "the leader's placement: ports of nodes"
    PLACEMENT_GANG = "the leader's placement: all of a project or nothing"
    RUNTIME = "the node's container runtime: passed to the Docker Engine"
    AGENT = "the node's agent: restarts and hooks"
    FILES = "the node: configs and secrets as files"
    TEMPLATES = "the node: placeholders in configs and secrets"
    VOLUMES = "the node: volumes and bind mounts, and where they keep a service"
    NETWORK = "the node's network: addresses, networks and their isolation"
    DISCOVERY = "the node's DNS: names of services and containers"
    ROUTING = "the node's load balancing: published ports and service addresses"
    INGRESS = "the cluster's proxies: routes by host name, and their certificates"


AVAILABLE: Final[frozenset[Executor]] = frozenset(
    {
        Executor.LOADER,
        Executor.CLIENT_BUILD,
        Executor.STORE,
        Executor.RECONCILE,
        Executor.RECONCILE_GLOBAL,
        Executor.JOBS,
        Executor.CRON,
        Executor.DEPENDENCIES,
        Executor.DEPENDENCY_OPTIONS,
        Executor.ROLLOUT,
        Executor.DISRUPTION,
        Executor.AUTOSCALE,
        Executor.SINGLETON,
        Executor.PLACEMENT,
        Executor.PLACEMENT_DEVICES,
        Executor.GPU_CHOICE,
        Executor.PLACEMENT_AFFINITY,
        Executor.PLACEMENT_PRIORITY,
        Executor.PLACEMENT_PORTS,
        Executor.PLACEMENT_GANG,
        Executor.AGENT,
        Executor.FILES,
        Executor.TEMPLATES,
        Executor.VOLUMES,
        Executor.NETWORK,
        Executor.DISCOVERY,
        Executor.ROUTING,
        Executor.INGRESS,
        # The runtime's contract tests check its mapping against real engines. Every container is
        # created through it, so a key that it maps is never dropped.
        Executor.RUNTIME,
    }
)
"""The executors of this version."""


class Treatment(enum.Enum):
    """The support status of a Compose key."""

    HONOURED = "honoured"
    """Supported once its executors are available; rejected until then."""
    MEANINGLESS = "does not apply here"
    """Accepted, has no effect, and the reason is given."""
    REFUSED = "refused"
    """Not supported in a cluster; a reason and an alternative are given."""


@dataclass(frozen=True, slots=True)
class KeySupport:
    """The support status of one key.

    Attributes:
        path: Its path, with "*" for names that users choose and "[]" for items of a list.
        treatment: Its status.
        executors: The components that implement it (HONOURED).
        reason: Why not (MEANINGLESS, REFUSED); a remark (HONOURED).
        instead: What to do (REFUSED).
        neutral: Values that ask for nothing beyond the default, and so need no executor.
        is_vital: The rejection cannot be ignored: the service makes no sense without the key.
    """

    path: str
    treatment: Treatment = Treatment.HONOURED
    executors: tuple[Executor, ...] = ()
    reason: str = ""
    instead: str = ""
    neutral: tuple[object, ...] = ()
    is_vital: bool = False


@dataclass(frozen=True, slots=True)
class ValueSupport:
    """The support status of particular values of a key, which overrides its `KeySupport`.

    Attributes:
        path: As in `KeySupport`: what is treated, with all that is below it.
        values: The values, as users write them; a trailing "*" stands for any end.
        row: The treatment of them.
        key: The key of a mapping at `path` that has the value; empty: the value is at `path`.
    """

    path: str
    values: tuple[str, ...]
    row: KeySupport
    key: str = ""


DEFAULT_NAME: Final = "{project}_{key}"
"""In `KeySupport.neutral`: the default name of a network, volume or other resource."""
