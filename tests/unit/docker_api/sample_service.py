"""A service that uses the fields that dray shares with the Docker API."""

from __future__ import annotations

from typing import Any

from dray.docker_api.core.names import ProjectResources
from dray.docker_api.core.values import derive_object_id
from dray.model import (
    BindOptions,
    ConfigSpec,
    ConstraintOp,
    ContainerSpec,
    EnvVar,
    FileMount,
    GenericResource,
    Healthcheck,
    HealthcheckKind,
    ImageOptions,
    Logging,
    Mount,
    MountKind,
    NetworkAttachment,
    NetworkSpec,
    Placement,
    PlacementConstraint,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ResourceLimits,
    ResourceReservations,
    RestartCondition,
    RestartPolicy,
    SecretSpec,
    Security,
    ServiceMode,
    ServiceSpec,
    TaskTemplate,
    TmpfsOptions,
    Ulimit,
    UpdateOrder,
    UpdatePolicy,
    VolumeSpec,
)

PROJECT = ProjectSpec(
    "shop",
    networks=(NetworkSpec("default", "shop_default"), NetworkSpec("edge", "edge", external=True)),
    volumes=(VolumeSpec("data", "shop_data", driver_opts=(("type", "nfs"),)),),
    configs=(ConfigSpec("cfg", "shop_cfg"),),
    secrets=(SecretSpec("pw", "shop_pw"),),
)
NAMES = ProjectResources.from_spec(PROJECT)

WHOLE = ServiceSpec(
    "web",
    TaskTemplate(
        ContainerSpec(
            ImageOptions("nginx:1.29"),
            entrypoint=("/start",),
            command=("-v", "2"),
            environment=(EnvVar("A", "1"), EnvVar("GONE", None)),
            user="1000:1000",
            group_add=("video",),
            working_dir="/srv",
            hostname="www",
            labels=(("own", "1"),),
            init=True,
            tty=True,
            stdin_open=True,
            stop_signal="SIGINT",
            stop_grace_s=1.5,
            mounts=(
                Mount(MountKind.VOLUME, "data", "/data"),
                Mount(MountKind.BIND, "/srv", "/srv", read_only=True, bind=BindOptions("rslave")),
                Mount(MountKind.TMPFS, "", "/tmp", tmpfs=TmpfsOptions(1024, 0o1777)),  # noqa: S108
            ),
            configs=(FileMount("cfg", "/etc/cfg", mode=0o400),),
            secrets=(FileMount("pw", "/run/secrets/pw", "7", "8"),),
            healthcheck=Healthcheck(HealthcheckKind.SHELL, ("true",), 5.0, retries=2),
            logging=Logging("journald", (("tag", "x"),)),
            dns=("192.0.2.53",),
            dns_search=("example.org",),
            extra_hosts=(("db", "192.0.2.9"),),
            security=Security(
                read_only=True,
                cap_add=("NET_ADMIN",),
                cap_drop=("ALL",),
                security_opt=("no-new-privileges:true", "seccomp=unconfined", "label=type:svirt"),
                sysctls=(("net.core.somaxconn", "1024"),),
            ),
            limits=ResourceLimits(
                500, 64 << 20, 100, memory_swap_bytes=96 << 20, ulimits=(Ulimit("nofile", 1, 2),)
            ),
        ),
        ResourceReservations(250, 32 << 20, generic=(GenericResource("ssd", 2),)),
        RestartPolicy(RestartCondition.ON_FAILURE, 2.0, 3, 60.0),
        networks=(NetworkAttachment("default", ("www",)), NetworkAttachment("edge")),
        force=4,
    ),
    ServiceMode(replicas=0),
    Placement(
        (PlacementConstraint("node.labels.disk", ConstraintOp.EQUAL, "ssd"),),
        ("node.labels.zone",),
        2,
        ("linux/arm64/v8",),
    ),
    UpdatePolicy(2, 1.0, monitor_s=9.0, order=UpdateOrder.START_FIRST),
    ports=(PublishedPort(80, 8080), PublishedPort(53, mode=PublishMode.HOST)),
    labels=(("traefik.enable", "true"),),
)

SPEC: dict[str, Any] = {
    "Name": "shop_web",
    "Labels": {
        "traefik.enable": "true",
        "com.docker.stack.namespace": "shop",
        "com.docker.stack.image": "nginx:1.29",
    },
    "TaskTemplate": {
        "ContainerSpec": {
            "Image": "nginx:1.29",
            "Labels": {"own": "1", "com.docker.stack.namespace": "shop"},
            "Command": ["/start"],
            "Args": ["-v", "2"],
            "Hostname": "www",
            "Env": ["A=1", "GONE"],
            "Dir": "/srv",
            "User": "1000:1000",
            "Groups": ["video"],
            "Privileges": {
                "CredentialSpec": None,
                "SELinuxContext": {
                    "Disable": False,
                    "User": "",
                    "Role": "",
                    "Type": "svirt",
                    "Level": "",
                },
                "NoNewPrivileges": True,
                "Seccomp": {"Mode": "unconfined"},
            },
            "Init": True,
            "StopSignal": "SIGINT",
            "TTY": True,
            "OpenStdin": True,
            "ReadOnly": True,
            "Mounts": [
                {
                    "Type": "volume",
                    "Target": "/data",
                    "Source": "shop_data",
                    "VolumeOptions": {
                        "Labels": {"com.docker.stack.namespace": "shop"},
                        "DriverConfig": {"Options": {"type": "nfs"}},
                    },
                },
                {
                    "Type": "bind",
                    "Target": "/srv",
                    "Source": "/srv",
                    "ReadOnly": True,
                    "BindOptions": {"Propagation": "rslave", "CreateMountpoint": True},
                },
                {
                    "Type": "tmpfs",
                    "Target": "/tmp",  # noqa: S108
                    "TmpfsOptions": {"SizeBytes": 1024, "Mode": 0o1777},
                },
            ],
            "StopGracePeriod": 1_500_000_000,
            "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 5_000_000_000, "Retries": 2},
            "Hosts": ["192.0.2.9 db"],
            "DNSConfig": {"Nameservers": ["192.0.2.53"], "Search": ["example.org"]},
            "Secrets": [
                {
                    "File": {"Name": "pw", "UID": "7", "GID": "8", "Mode": 0o444},
                    "SecretID": derive_object_id("secret", "shop_pw"),
                    "SecretName": "shop_pw",
                }
            ],
            "Configs": [
                {
                    "File": {"Name": "/etc/cfg", "UID": "0", "GID": "0", "Mode": 0o400},
                    "ConfigID": derive_object_id("config", "shop_cfg"),
                    "ConfigName": "shop_cfg",
                }
            ],
            "Isolation": "default",
            "Sysctls": {"net.core.somaxconn": "1024"},
            "CapabilityAdd": ["CAP_NET_ADMIN"],
            "CapabilityDrop": ["ALL"],
            "Ulimits": [{"Name": "nofile", "Soft": 1, "Hard": 2}],
        },
        "Resources": {
            "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20, "Pids": 100},
            "Reservations": {
                "NanoCPUs": 250_000_000,
                "MemoryBytes": 32 << 20,
                "GenericResources": [{"DiscreteResourceSpec": {"Kind": "ssd", "Value": 2}}],
            },
            "SwapBytes": 32 << 20,
        },
        "RestartPolicy": {
            "Condition": "on-failure",
            "Delay": 2_000_000_000,
            "MaxAttempts": 3,
            "Window": 60_000_000_000,
        },
        "Placement": {
            "Constraints": ["node.labels.disk == ssd"],
            "Preferences": [{"Spread": {"SpreadDescriptor": "node.labels.zone"}}],
            "MaxReplicas": 2,
            "Platforms": [{"OS": "linux", "Architecture": "arm64"}],
        },
        "Networks": [
            {"Target": derive_object_id("network", "shop_default"), "Aliases": ["www", "web"]},
            {"Target": derive_object_id("network", "edge"), "Aliases": ["web"]},
        ],
        "LogDriver": {"Name": "journald", "Options": {"tag": "x"}},
        "ForceUpdate": 4,
        "Runtime": "container",
    },
    "Mode": {"Replicated": {"Replicas": 0}},
    "UpdateConfig": {
        "Parallelism": 2,
        "Delay": 1_000_000_000,
        "FailureAction": "pause",
        "Monitor": 9_000_000_000,
        "MaxFailureRatio": 0.0,
        "Order": "start-first",
    },
    "RollbackConfig": {
        "Parallelism": 1,
        "Delay": 0,
        "FailureAction": "pause",
        "Monitor": 5_000_000_000,
        "MaxFailureRatio": 0.0,
        "Order": "stop-first",
    },
    "EndpointSpec": {
        "Mode": "vip",
        "Ports": [
            {"Protocol": "tcp", "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress"},
            {"Protocol": "tcp", "TargetPort": 53, "PublishMode": "host"},
        ],
    },
}
