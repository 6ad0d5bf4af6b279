"""A change of each field of the model does to running tasks what its row says."""

from __future__ import annotations

from dataclasses import replace
from typing import Any, Final

import pytest

from dray.compose.changes.effects import CHANGE_RULES_BY_PATH, TaskImpact, find_change_rule
from dray.errors import FailedPrecondition, InvalidRequest
from dray.model import (
    Affinity,
    AffinityTarget,
    Autoscale,
    BackupPolicy,
    ConfigSpec,
    ConstraintOp,
    ContainerSpec,
    Dependency,
    EndpointMode,
    FileMount,
    ImageOptions,
    ImagePin,
    IngressRoute,
    IpamPool,
    JobRun,
    LocalDirectory,
    MissedTicks,
    Mount,
    MountKind,
    NetworkAttachment,
    NetworkSpec,
    Overlap,
    PackingPolicy,
    PlacementConstraint,
    ProjectSpec,
    RebalanceMode,
    RestartAction,
    RestartCondition,
    RestartPolicy,
    SecretSpec,
    ServiceKey,
    ServiceMode,
    ServiceModeKind,
    ServiceSpec,
    SessionAffinity,
    SetOptions,
    TaskTemplate,
    Toleration,
    UnhealthyAction,
    UpdatePolicy,
    VolumeLoss,
    VolumeSpec,
)
from dray.names import TaskId
from tests.support.builders import a_port
from tests.support.compose_edits.in_memory_cluster import Cluster
from tests.tools.manual.compose import model_fields

WEB: Final = ServiceSpec(
    "web",
    TaskTemplate(
        ContainerSpec(
            ImageOptions("app:1"),
            mounts=(Mount(MountKind.VOLUME, "data", "/data"),),
            configs=(FileMount("text", "/text"),),
            secrets=(FileMount("key", "/run/secrets/key"),),
            placeholders=True,
        ),
        networks=(NetworkAttachment("back"),),
    ),
    ServiceMode(replicas=2),
)
PROJECT: Final = ProjectSpec(
    "shop",
    (ServiceSpec("db", TaskTemplate(ContainerSpec(ImageOptions("app:1")))), WEB),
    (NetworkSpec("back", "shop_back"),),
    (VolumeSpec("data", "shop_data"),),
    (ConfigSpec("text", "shop_text", content=b"1"),),
    (SecretSpec("key", "shop_key", content=b"1"),),
)
LABELS: Final = (("a", "1"),)
MOVED: Final = PlacementConstraint("node.labels.zone", ConstraintOp.EQUAL, "a")


def _with_web(**changed: Any) -> tuple[ServiceSpec, ...]:
    return (PROJECT.services[0], replace(WEB, **changed))


def _with_container(**changed: Any) -> tuple[ServiceSpec, ...]:
    return _with_web(task=replace(WEB.task, container=replace(WEB.task.container, **changed)))


# By row: another value than `PROJECT` has.
VALUES: Final[dict[str, Any]] = {
    "services.dray.autoscale": Autoscale(1, 4, 70),
    "policy": PackingPolicy.SPREAD,
    "gang": True,
    "labels": LABELS,
    "services.task": replace(WEB.task, expose=("80",)),
    "services.task.restart": RestartPolicy(RestartCondition.NONE),
    "services.image_pin": ImagePin("sha256:" + "a" * 64),
    "services.mode.replicas": 3,
    "services.mode.parallel_max": 1,
    "services.placement.constraints": (MOVED,),
    "services.placement.spread_over": ("node.labels.zone",),
    "services.placement.replicas_per_node_max": 2,
    "services.placement.platforms": ("linux/amd64",),
    "services.update": UpdatePolicy(parallelism=2),
    "services.rollback": UpdatePolicy(parallelism=2),
    "services.endpoint_mode": EndpointMode.DNSRR,
    "services.ports": (a_port(80, 8080),),
    "services.depends_on": (Dependency("db"),),
    "services.labels": LABELS,
    "services.dray.priority": 5,
    "services.dray.preempt": True,
    "services.dray.policy": PackingPolicy.SPREAD,
    "services.dray.affinities": (Affinity(AffinityTarget.SERVICE, "db"),),
    "services.dray.tolerations": (Toleration("batch"),),
    "services.dray.volume_loss": VolumeLoss.ACCEPT,
    "services.dray.session_affinity": SessionAffinity.CLIENT_IP,
    "services.dray.schedule_timezone": "Europe/Berlin",
    "services.dray.overlap": Overlap.WAIT,
    "services.dray.missed": MissedTicks.SKIP,
    "services.dray.ingress": (IngressRoute("shop.example.com", 80),),
    "services.dray.unavailable_max": 1,
    "services.dray.failover_delay_s": 30.0,
    "services.dray.prefer_same_zone": True,
    "services.dray.skips_port_check": True,
    "services.dray.has_explicit_wait": True,
    "services.dray.on_unhealthy": UnhealthyAction.KEEP,
    "services.dray.on_restart": RestartAction.REPLACE,
    "services.dray.member_set": SetOptions("web"),
    "services.dray.rebalance": RebalanceMode.ON,
    "networks.name": "other",
    "networks.external": True,
    "networks.internal": True,
    **{f"{kind}s.shared_with": ("blog",) for kind in ("network", "volume", "config", "secret")},
    "networks.attachable": True,
    "networks.driver": "bridge",
    "networks.driver_opts": LABELS,
    "networks.ipam_driver": "default",
    "networks.ipam_pools": (IpamPool("10.5.0.0/24"),),
    "networks.enable_ipv4": True,
    "networks.enable_ipv6": True,
    "networks.labels": LABELS,
    "volumes.name": "other",
    "volumes.copies": 2,
    "volumes.local": LocalDirectory(),
    "volumes.has_explicit_single_copy": True,
    "volumes.has_explicit_interval": True,
    "volumes.external": True,
    "volumes.driver": "other",
    "volumes.driver_opts": LABELS,
    "volumes.labels": LABELS,
    "configs.name": "other",
    "configs.external": True,
    "configs.content": b"2",
    "configs.labels": LABELS,
    "configs.template_driver": "golang",
    "secrets.name": "other",
    "secrets.external": True,
    "secrets.content": b"2",
    "secrets.labels": LABELS,
    "secrets.stored_key": "pin",
    "secrets.template_driver": "golang",
}
# Another name is another thing: whoever uses it names it again, too.
RENAMED: Final[dict[str, ProjectSpec]] = {
    "services.name": replace(PROJECT, services=_with_web(name="site")),
    "networks.key": replace(
        PROJECT,
        networks=(NetworkSpec("front", "shop_front"),),
        services=_with_web(task=replace(WEB.task, networks=(NetworkAttachment("front"),))),
    ),
    "volumes.key": replace(
        PROJECT,
        volumes=(VolumeSpec("cache", "shop_cache"),),
        services=_with_container(mounts=(Mount(MountKind.VOLUME, "cache", "/data"),)),
    ),
    "configs.key": replace(
        PROJECT,
        configs=(ConfigSpec("words", "shop_words", content=b"1"),),
        services=_with_container(configs=(FileMount("words", "/text"),)),
    ),
    "secrets.key": replace(
        PROJECT,
        secrets=(SecretSpec("pin", "shop_pin", content=b"1"),),
        services=_with_container(secrets=(FileMount("pin", "/run/secrets/key"),)),
    ),
}
# What no part of this version carries out, or not for a service that goes on: refused.
NOT_CARRIED_OUT: Final[dict[str, Any]] = {
    "services.dray.schedule": "30 4 * * *",
    "services.dray.timeout_s": 60.0,
    "services.dray.run": JobRun("db", 1),
    "secrets.driver": "vault",
    "secrets.driver_opts": LABELS,
}


def test_every_field_has_a_change_rule_and_every_rule_has_a_test() -> None:
    """A new field needs a row, and a row a value to try it with."""
    fields = list(model_fields())
    assert len(fields) > 200
    used = set()
    for field in fields:
        row = find_change_rule(
            field
        )  # raises: say in compose/changes/effects.py what a change of it does
        used |= {
            path
            for path in CHANGE_RULES_BY_PATH
            if f"{field}.".startswith(f"{path}.") and CHANGE_RULES_BY_PATH[path] is row
        }
    assert used == set(CHANGE_RULES_BY_PATH)
    own_tests = {
        "backups",
        "name",
        "services.image_content",
        "services.local_paths",
        "services.mode.kind",
        "services.ports.takes_over",
        "services.dray.canary",
        "services.dray.has_swarm_defaults",
        "services.dray.singleton",
        "services.dray.volume_loss_max_s",
        "volumes.replication_interval_s",
    }
    assert {*VALUES, *RENAMED, *NOT_CARRIED_OUT, *own_tests} == set(CHANGE_RULES_BY_PATH)


def _with(holder: Any, steps: list[str], value: object) -> Any:
    """Return a value of the model with another one somewhere in it; of lists in the last entry."""
    if not steps:
        return value
    if isinstance(holder, tuple):
        return (*holder[:-1], _with(holder[-1], steps, value))
    inner = _with(getattr(holder, steps[0]), steps[1:], value)
    return replace(holder, **{steps[0]: inner})


def _tasks(cluster: Cluster, service: str = "web") -> set[TaskId]:
    return {each.task.task_id for each in cluster.containers(ServiceKey("shop", service))}


@pytest.mark.slow
@pytest.mark.parametrize("path", VALUES)
def test_each_field_change_has_its_declared_effect_on_tasks(path: str) -> None:
    """Tasks are replaced if the row says so, and only then; what is refused changes nothing."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    assert len(before) == 2
    changed = _with(PROJECT, path.split("."), VALUES[path])
    assert changed != PROJECT
    if CHANGE_RULES_BY_PATH[path].consequence is TaskImpact.REFUSED:
        with pytest.raises(FailedPrecondition, match="exists with data"):
            cluster.apply(changed)
        changed = PROJECT
        assert not cluster.apply(changed)
    else:
        assert cluster.apply(changed)
    assert cluster.settle("shop") == ""
    after = _tasks(cluster)
    is_replaced = CHANGE_RULES_BY_PATH[path].consequence is TaskImpact.NEW_TASK
    assert not after & before if is_replaced else after >= before


@pytest.mark.parametrize("path", RENAMED)
def test_renaming_a_resource_replaces_its_tasks(path: str) -> None:
    """Tasks that use it are replaced; a volume that nobody names any more keeps its data."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    assert CHANGE_RULES_BY_PATH[path].consequence is TaskImpact.NEW_TASK
    assert cluster.apply(RENAMED[path])
    assert cluster.settle("shop") == ""
    after = _tasks(cluster, RENAMED[path].services[-1].name)
    assert len(after) == 2
    assert not after & before
    assert not before & _tasks(cluster)
    assert "shop_data" in cluster.volumes()


@pytest.mark.parametrize(("old", "kept"), [("", 2), ("sha256:" + "a" * 64, 0)])
def test_other_image_content_replaces_tasks_unless_theirs_is_unknown(old, kept):
    """Tasks from before an upgrade have none; only the pipeline can find out what they run."""
    cluster, tasks = Cluster(), []
    for content in (old, "sha256:" + "b" * 64):
        cluster.apply(_with(PROJECT, ["services", "image_content"], content))
        assert cluster.settle("shop") == ""
        tasks.append(_tasks(cluster))
    before, after = tasks
    assert (len(after), len(before & after)) == (2, kept)


def test_adding_a_backup_policy_replaces_no_task():
    """It is stored with the project."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    assert cluster.apply(replace(PROJECT, backups=(BackupPolicy("data", "offsite"),)))
    assert cluster.settle("shop") == ""
    assert cluster.snapshot().projects["shop"].spec.backups
    assert _tasks(cluster) == before


@pytest.mark.parametrize(
    "path", ["services.dray.volume_loss_max_s", "volumes.replication_interval_s"]
)
def test_changing_the_replication_interval_or_max_loss_replaces_no_task(path):
    """Both need a replicated volume."""
    cluster, replicated = Cluster(), _with(PROJECT, ["volumes", "copies"], 2)
    cluster.apply(replicated)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    assert cluster.apply(_with(replicated, path.split("."), 60.0))
    assert cluster.settle("shop") == ""
    assert _tasks(cluster) == before


def test_applying_under_a_new_project_name_keeps_the_original_tasks() -> None:
    """The first one stays, with its tasks and its volume."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    cluster.apply(replace(PROJECT, name="store", volumes=(VolumeSpec("data", "store_data"),)))
    assert cluster.settle("store") == ""
    assert _tasks(cluster) == before
    assert len(cluster.containers(ServiceKey("store", "web"))) == 2


@pytest.mark.parametrize("path", NOT_CARRIED_OUT)
def test_an_unsupported_field_is_refused_and_changes_nothing(path: str) -> None:
    """It is refused; once it is carried out, this fails, and the row is tried as the others are."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before, stored = _tasks(cluster), cluster.snapshot()
    with pytest.raises(
        InvalidRequest,
        match=r"is not (carried out yet|supported)|is for jobs|can only be set by the cluster",
    ):
        cluster.apply(_with(PROJECT, path.split("."), NOT_CARRIED_OUT[path]))
    now = cluster.snapshot()
    assert (now.projects, now.services) == (stored.projects, stored.services)
    assert cluster.settle("shop") == ""
    assert _tasks(cluster) == before


def test_becoming_a_singleton_replaces_the_task() -> None:
    """Only what began as a singleton runs by the leader's grants."""
    cluster, one = Cluster(), replace(PROJECT, services=_with_web(mode=ServiceMode(replicas=1)))
    cluster.apply(one)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    cluster.apply(_with(one, ["services", "dray", "singleton"], True))
    assert cluster.settle("shop") == ""
    after = _tasks(cluster)
    assert len(after) == 1
    assert not after & before


def test_switching_to_global_mode_replaces_all_tasks() -> None:
    """Though they run the same: where they are, and when they are done, is another matter."""
    cluster = Cluster()
    cluster.apply(PROJECT)
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    cluster.apply(_with(PROJECT, ["services", "mode"], ServiceMode(ServiceModeKind.GLOBAL, 0)))
    assert cluster.settle("shop") == ""
    after = _tasks(cluster)
    assert len(after) == 3
    assert not after & before


def test_enabling_port_takeover_replaces_no_task() -> None:
    """They get the connections that another program had, and are not replaced for it."""
    cluster = Cluster()
    port = a_port(80, 8080)
    cluster.apply(replace(PROJECT, services=_with_web(ports=(port,))))
    assert cluster.settle("shop") == ""
    before = _tasks(cluster)
    taking = replace(port, takes_over=True)
    assert cluster.apply(replace(PROJECT, services=_with_web(ports=(taking,))))
    assert cluster.settle("shop") == ""
    assert _tasks(cluster) == before
