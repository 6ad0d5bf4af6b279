"""Lists, for each spec field, whether changing it replaces running tasks or applies in place.

Rows are keyed by model path below a section of the project, and the longest matching prefix wins.
So `services.task` covers the whole task template: no task is kept between two revisions whose
`task` (except its restart policy) or `ports` differ. `diff` uses these rows,
docs/reference/compose.md lists those that replace no task, and a test exercises each.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final


class TaskImpact(enum.Enum):
    """What happens to running tasks when a value changes."""

    NOTHING = "nothing"
    """They keep running unchanged; the new value applies later."""
    IN_PLACE = "in place"
    """They keep running, and the new value applies to them at once."""
    NEW_TASK = "new task"
    """They are replaced, as `deploy.update_config` says."""
    REFUSED = "refused"
    """The change is not made: it would lose data, or do nothing."""


@dataclass(frozen=True, slots=True)
class ChangeRule:
    """The consequence of a change, with an optional remark for the manual."""

    consequence: TaskImpact
    remark: str = ""


_APPLIES_TO_NEW_TASKS: Final = ChangeRule(TaskImpact.NOTHING, "applies to new tasks")
_APPLIES_AT_NEXT_START: Final = ChangeRule(TaskImpact.NOTHING, "applies at the next start")
_APPLIES_TO_THIS_UPDATE: Final = ChangeRule(TaskImpact.NOTHING, "already applies to this update")
_NO_EFFECT: Final = ChangeRule(TaskImpact.NOTHING, "has no effect here")
_APPLIES_TO_OTHER_PROJECTS: Final = ChangeRule(
    TaskImpact.NOTHING, "applies to the next `dray up` of other projects"
)
_METADATA_ONLY: Final = ChangeRule(TaskImpact.IN_PLACE, "stored and shown")
_REPLACES_TASKS: Final = ChangeRule(TaskImpact.NEW_TASK)
_MOVES_MISPLACED_TASKS: Final = ChangeRule(
    TaskImpact.IN_PLACE, "only tasks whose node no longer fits are moved"
)
_RENAME_REPLACES_TASKS: Final = ChangeRule(TaskImpact.NEW_TASK, "a new name creates a new one")
_FIXED_AT_VOLUME_CREATION: Final = ChangeRule(
    TaskImpact.REFUSED,
    "when the volume is created; for tmpfs, NFS, CIFS and bound directories, which keep "
    "their data elsewhere or have none, a new volume is created and its tasks are "
    "replaced",
)

CHANGE_RULES_BY_PATH: Final[dict[str, ChangeRule]] = {
    "name": ChangeRule(TaskImpact.NOTHING, "a new name creates a new project; the old one stays"),
    "policy": _APPLIES_TO_NEW_TASKS,
    "gang": _APPLIES_TO_NEW_TASKS,
    "labels": _METADATA_ONLY,
    "backups": ChangeRule(TaskImpact.NOTHING, "applies to the next backup"),
    "services.name": ChangeRule(TaskImpact.NEW_TASK, "a new name creates a new service"),
    "services.task": _REPLACES_TASKS,
    "services.task.restart": ChangeRule(
        TaskImpact.IN_PLACE,
        "also by `restart`: applies at once; exited containers restart if the new policy says so",
    ),
    "services.image_pin": _REPLACES_TASKS,
    "services.image_content": _REPLACES_TASKS,
    "services.local_paths": ChangeRule(TaskImpact.NOTHING, "set by `dray up`"),
    "services.mode.kind": _REPLACES_TASKS,
    "services.mode.replicas": ChangeRule(
        TaskImpact.IN_PLACE, "tasks are added, or the last ones stopped"
    ),
    "services.mode.parallel_max": ChangeRule(
        TaskImpact.IN_PLACE, "running tasks of a job are not stopped"
    ),
    "services.placement.constraints": _MOVES_MISPLACED_TASKS,
    "services.placement.spread_over": _APPLIES_TO_NEW_TASKS,
    "services.placement.replicas_per_node_max": _REPLACES_TASKS,
    "services.placement.platforms": _MOVES_MISPLACED_TASKS,
    "services.update": _APPLIES_TO_THIS_UPDATE,
    "services.rollback": _APPLIES_TO_THIS_UPDATE,
    "services.endpoint_mode": ChangeRule(TaskImpact.IN_PLACE, "DNS responses change at once"),
    "services.ports": _REPLACES_TASKS,
    "services.ports.takes_over": ChangeRule(TaskImpact.IN_PLACE, "nodes open or close the port"),
    "services.depends_on": _APPLIES_AT_NEXT_START,
    "services.labels": _METADATA_ONLY,
    "services.dray.singleton": _REPLACES_TASKS,
    "services.dray.priority": _APPLIES_TO_NEW_TASKS,
    "services.dray.preempt": _APPLIES_TO_NEW_TASKS,
    "services.dray.policy": _APPLIES_TO_NEW_TASKS,
    "services.dray.affinities": _APPLIES_TO_NEW_TASKS,
    "services.dray.tolerations": _MOVES_MISPLACED_TASKS,
    "services.dray.volume_loss": ChangeRule(
        TaskImpact.IN_PLACE, "also for data that is already lost"
    ),
    "services.dray.volume_loss_max_s": ChangeRule(
        TaskImpact.IN_PLACE, "also for data that is already lost"
    ),
    "services.dray.has_explicit_wait": ChangeRule(
        TaskImpact.IN_PLACE, "also for data that is already lost"
    ),
    "services.dray.session_affinity": ChangeRule(TaskImpact.IN_PLACE, "open connections stay"),
    "services.dray.prefer_same_zone": ChangeRule(TaskImpact.IN_PLACE, "open connections stay"),
    "services.dray.schedule": _APPLIES_TO_NEW_TASKS,
    "services.dray.schedule_timezone": _APPLIES_TO_NEW_TASKS,
    "services.dray.overlap": _APPLIES_TO_NEW_TASKS,
    "services.dray.missed": _APPLIES_TO_NEW_TASKS,
    "services.dray.timeout_s": ChangeRule(
        TaskImpact.IN_PLACE, "also for a running migration; a scheduled run keeps its own"
    ),
    "services.dray.unavailable_max": ChangeRule(
        TaskImpact.IN_PLACE, "also for a drain that has begun"
    ),
    "services.dray.member_set": _APPLIES_TO_THIS_UPDATE,
    "services.dray.on_unhealthy": ChangeRule(
        TaskImpact.IN_PLACE, "also for containers that are unhealthy already"
    ),
    "services.dray.on_restart": ChangeRule(TaskImpact.IN_PLACE, "from the next restart on"),
    "services.dray.skips_port_check": ChangeRule(TaskImpact.IN_PLACE, "also for waiting tasks"),
    "services.dray.failover_delay_s": ChangeRule(
        TaskImpact.IN_PLACE, "also for nodes that are down"
    ),
    "services.dray.rebalance": ChangeRule(
        TaskImpact.IN_PLACE, "moves that have begun are finished"
    ),
    "services.dray.has_swarm_defaults": ChangeRule(TaskImpact.NOTHING, "set by the Docker API"),
    "services.dray.run": ChangeRule(TaskImpact.NOTHING, "set by the cluster itself"),
    "services.dray.autoscale": ChangeRule(TaskImpact.IN_PLACE, "tasks are added or stopped"),
    "services.dray.canary": _APPLIES_TO_THIS_UPDATE,
    "services.dray.ingress": ChangeRule(TaskImpact.IN_PLACE, "proxies follow within a second"),
    "networks.key": _RENAME_REPLACES_TASKS,
    "networks.name": _RENAME_REPLACES_TASKS,
    "networks.external": _REPLACES_TASKS,
    "networks.internal": _REPLACES_TASKS,
    "networks.attachable": _NO_EFFECT,
    "networks.driver": _NO_EFFECT,
    "networks.driver_opts": _NO_EFFECT,
    "networks.ipam_driver": _NO_EFFECT,
    "networks.ipam_pools": ChangeRule(
        TaskImpact.NOTHING, "only limits the static addresses in a file"
    ),
    "networks.enable_ipv4": _NO_EFFECT,
    "networks.enable_ipv6": _REPLACES_TASKS,
    "networks.shared_with": _APPLIES_TO_OTHER_PROJECTS,
    "networks.labels": _METADATA_ONLY,
    "volumes.key": ChangeRule(TaskImpact.NEW_TASK, "another volume; the first one keeps its data"),
    "volumes.name": ChangeRule(
        TaskImpact.NEW_TASK,
        "another volume, with its existing data if there is one; the first one keeps its data",
    ),
    "volumes.external": _REPLACES_TASKS,
    "volumes.driver": _FIXED_AT_VOLUME_CREATION,
    "volumes.driver_opts": _FIXED_AT_VOLUME_CREATION,
    "volumes.shared_with": _APPLIES_TO_OTHER_PROJECTS,
    "volumes.labels": _FIXED_AT_VOLUME_CREATION,
    "volumes.local": ChangeRule(
        TaskImpact.IN_PLACE, "containers see the edited files of a local directory at once"
    ),
    "volumes.copies": ChangeRule(
        TaskImpact.IN_PLACE, "from 1 to more or back, they stop later while the data is copied"
    ),
    "volumes.has_explicit_single_copy": ChangeRule(
        TaskImpact.IN_PLACE, "from 1 to more or back, they stop later while the data is copied"
    ),
    "volumes.replication_interval_s": ChangeRule(
        TaskImpact.IN_PLACE, "applies to the next snapshot"
    ),
    "volumes.has_explicit_interval": ChangeRule(
        TaskImpact.IN_PLACE, "applies to the next snapshot"
    ),
    "configs.key": _RENAME_REPLACES_TASKS,
    "configs.name": _RENAME_REPLACES_TASKS,
    "configs.external": _REPLACES_TASKS,
    "configs.content": _REPLACES_TASKS,
    "configs.shared_with": _APPLIES_TO_OTHER_PROJECTS,
    "configs.labels": _METADATA_ONLY,
    "configs.template_driver": _REPLACES_TASKS,
    "secrets.key": _RENAME_REPLACES_TASKS,
    "secrets.name": _RENAME_REPLACES_TASKS,
    "secrets.external": _REPLACES_TASKS,
    "secrets.content": _REPLACES_TASKS,
    "secrets.stored_key": _METADATA_ONLY,  # replaced by the content before any comparison
    "secrets.shared_with": _APPLIES_TO_OTHER_PROJECTS,
    "secrets.labels": _METADATA_ONLY,
    "secrets.driver": _REPLACES_TASKS,
    "secrets.driver_opts": _REPLACES_TASKS,
    "secrets.template_driver": _REPLACES_TASKS,
}


def find_change_rule(path: str) -> ChangeRule:
    """Return the row of a field: `services.task.container.hostname`.

    Raises:
        KeyError: No row covers it.
    """
    prefix = path
    while prefix not in CHANGE_RULES_BY_PATH:
        prefix, separator, _ = prefix.rpartition(".")
        if not separator:
            raise KeyError(path)
    return CHANGE_RULES_BY_PATH[prefix]
