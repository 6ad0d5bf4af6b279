"""Decides which containers a caller of a node's socket sees."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from dray.cluster.docker_sockets import QUESTIONS
from dray.cluster.label_proxies import SCOPE_LABEL, is_label_proxy
from dray.docker_api.core.values import Json
from dray.names import TaskId, is_id
from dray.node.runtime.docker.core.create_request import LABEL_SERVICE, LABEL_TASK_ID


class ContainerScope(enum.Enum):
    """The containers that a caller lists, inspects and gets events of."""

    NODE = enum.auto()
    CLUSTER = enum.auto()
    BY_CLIENT = enum.auto()
    """The node's, except for Traefik, which names itself also through a socket proxy."""

    def is_cluster_for(self, user_agent: str) -> bool:
        """Return whether a request is about the containers of all nodes."""
        if self is ContainerScope.BY_CLIENT:
            return user_agent.startswith("Traefik")
        return self is ContainerScope.CLUSTER


@dataclass(frozen=True, slots=True)
class CallingTask:
    """A task that has connected to the socket."""

    task_id: TaskId
    scope: ContainerScope


def identify_task(container: Json) -> CallingTask | None:
    """Return the task of a container that the engine has inspected; None: it is no task."""
    config = container["Config"]
    labels = config.get("Labels") or {}
    if not is_id(labels.get(LABEL_TASK_ID, "")):
        return None
    words = [*(config.get("Entrypoint") or ()), *(config.get("Cmd") or ())]
    title = labels.get("org.opencontainers.image.title", "")
    targets = (mount.get("Destination", "") for mount in container.get("Mounts") or ())
    node_id = labels.get("com.docker.swarm.node.id")
    scope = ContainerScope.NODE if labels.get(SCOPE_LABEL) == "node" else ContainerScope.BY_CLIENT
    if is_label_proxy(
        (labels.get(LABEL_SERVICE, ""), config.get("Image", ""), title, *words[:1]),
        (*words, *(config.get("Env") or ()), *targets),
        labels,
        is_global=f".{node_id}." in labels.get("com.docker.swarm.task.name", ""),
    ):
        scope = ContainerScope.CLUSTER
    return CallingTask(TaskId(labels[LABEL_TASK_ID]), scope)


def has_read_only_socket(container: Json) -> bool:
    """Return whether a container of the engine's list mounts the node's read-only socket."""
    mounts = container.get("Mounts") or ()
    return any(mount.get("Source", "").endswith(f"/{QUESTIONS}") for mount in mounts)
