"""A trial container runs the service's program, without any of its access to the outside."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dray.model import (
    BindOptions,
    DeviceMapping,
    EnvVar,
    Healthcheck,
    HealthcheckKind,
    Logging,
    Mount,
    MountKind,
    NetworkMode,
    ProjectParts,
    ResourceLimits,
    Security,
)
from dray.node.agent.core.container_request import AttemptSpec
from dray.node.features.volumes.backups.core.trial_container import (
    SourceKind,
    build_trial_request,
    isolate_mount,
    plan_trial_check,
    split_restored_mounts,
)
from dray.node.runtime.docker.core.answers import healthcheck_from_image
from dray.node.runtime.docker.core.create_request import build_create_body
from tests.support.clusters.node_agent import CLUSTER, a_task, an_entry, task_id

CHECK = Healthcheck(HealthcheckKind.EXEC, ("check",))
DISABLED = Healthcheck(HealthcheckKind.DISABLED)


def build_body(**changes):
    """Return what Docker gets for the trial container of a service with a GPU."""
    task = replace(a_task(), gpu_ids=("GPU-1",))
    work = AttemptSpec(CLUSTER, "n1", task, an_entry(**changes), ProjectParts("shop"), 1)
    request = build_trial_request(
        work, task_id(9), mounts=(), files=(), healthcheck=CHECK, node_hostname="host1"
    )
    return build_create_body(request).body


@pytest.mark.parametrize("mode", NetworkMode)
def test_the_container_has_no_network_devices_or_privileges(mode: NetworkMode) -> None:
    """Whatever the service has."""
    security = Security(
        privileged=True,
        read_only=True,
        cap_add=("SYS_ADMIN", "cap_ipc_lock", "DAC_READ_SEARCH"),
        security_opt=("no-new-privileges", "systempaths=unconfined"),
        pid_mode="service:other",
        ipc_mode="host",
        uts_mode="host",
        cgroup_mode="host",
        cgroup_parent="shop.slice",
        device_cgroup_rules=("b *:* rwm",),
        sysctls=(("net.core.somaxconn", "9"), ("net.ipv4.conf.eth0.forwarding", "1")),
    )
    host = build_body(
        network_mode=mode,
        network_mode_target="other",
        security=security,
        devices=(DeviceMapping("/dev/sda", "/dev/sda", "rwm"),),
        runtime="nvidia",
        logging=Logging("syslog"),
    )["HostConfig"]
    del host["ExtraHosts"]
    assert host == {
        "NetworkMode": "none",
        "Privileged": False,
        "ReadonlyRootfs": True,
        "CapAdd": ["IPC_LOCK"],
        "SecurityOpt": ["no-new-privileges"],
        "IpcMode": "private",
        "Sysctls": {"net.core.somaxconn": "9"},
        "LogConfig": {"Type": "json-file", "Config": {"max-size": "10m"}},
        "RestartPolicy": {"Name": "no"},
        "OomScoreAdj": 1000,
    }


def test_the_container_keeps_the_services_command_but_not_its_labels() -> None:
    """Neither a proxy nor the agent recognizes it."""
    body = build_body(
        user="70",
        command=("serve",),
        environment=(EnvVar("A", "b"),),
        limits=ResourceLimits(memory_bytes=2**30),
        labels=(("traefik.enable", "true"), ("caddy", "shop.test")),
    )
    assert (body["User"], body["Cmd"], body["HostConfig"]["Memory"]) == ("70", ["serve"], 2**30)
    assert "A=b" in body["Env"]
    foreign = {name: value for name, value in body["Labels"].items() if name[:5] != "dray."}
    assert foreign == {"traefik.enable": "false"}
    assert not {CLUSTER, task_id(1)} & set(body["Labels"].values())


@pytest.mark.parametrize(
    ("changes", "hostname"),
    [
        ({}, "web-1"),
        ({"hostname": "rabbit", "extra_hosts": (("rabbit", "10.0.0.1"),)}, "rabbit"),
        ({"network_mode": NetworkMode.HOST}, "host1"),
    ],
)
def test_the_container_has_the_tasks_hostname_and_resolves_it(changes, hostname: str) -> None:
    """RabbitMQ finds its data by it."""
    body = build_body(**changes)
    assert body["Hostname"] == hostname
    assert body["HostConfig"]["ExtraHosts"] == [f"{hostname}:127.0.0.1", "web:127.0.0.1"]


@pytest.mark.parametrize(
    ("service", "image"),
    [(None, None), (Healthcheck(retries=2), None), (DISABLED, CHECK), (None, DISABLED)],
)
def test_a_disabled_or_commandless_health_check_gives_no_trial_check(service, image) -> None:
    """Nor is one that is disabled."""
    assert plan_trial_check(service, image) is None


def test_the_timeout_covers_the_start_period_and_retries_of_service_and_image() -> None:
    """Each setting is the service's, or else the image's."""
    declared = {"Test": ["CMD-SHELL", "check"], "StartPeriod": 1800 * 10**9, "Retries": 2}
    image = healthcheck_from_image({"Config": {"Healthcheck": declared}})
    check = plan_trial_check(Healthcheck(timeout_s=5.0, retries=10), image)
    assert check.healthy_timeout_s == 1800 + 10 * (30 + 5)
    assert check.healthcheck == Healthcheck(
        interval_s=1.0, timeout_s=5.0, start_period_s=0.001, retries=1
    )
    assert plan_trial_check(CHECK, DISABLED).healthy_timeout_s == 600


def test_bind_mounts_at_below_and_above_a_restored_path_get_its_data() -> None:
    """A common prefix of the names is not enough."""
    sources = ("/srv/db/", "/srv/db/wal", "/srv/db2", "/srv")
    mounts = [Mount(MountKind.BIND, source, f"/{n}") for n, source in enumerate(sources)]
    restored, others = split_restored_mounts(mounts, ["/srv/db"])
    assert [(entry.mount.target, entry.subpath) for entry in restored] == [
        ("/0", "."),
        ("/1", "wal"),
        ("/3/db", "."),
    ]
    assert others == mounts[2:]


def test_retained_mounts_are_read_only_without_relabelling_or_copying() -> None:
    """Docker would relabel a directory, and fill an empty volume from the image."""
    options = BindOptions("rshared", selinux="Z", recursive="writable")
    bind = isolate_mount(Mount(MountKind.BIND, "/a", "/a", bind=options), SourceKind.FILE)
    assert bind.read_only
    assert bind.bind == BindOptions(create_host_path=False, recursive="disabled")
    volume = Mount(MountKind.VOLUME, "a", "/a", read_only=True)
    assert isolate_mount(volume, SourceKind.DIRECTORY).volume.nocopy
