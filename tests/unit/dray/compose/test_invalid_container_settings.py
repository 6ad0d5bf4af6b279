"""All that no engine would run is refused, with the key that says it, and nothing else."""

from __future__ import annotations

from typing import Any

import pytest

from dray.cluster.stop_first import stop_first_reason
from dray.model import NetworkMode
from tests.support.compose_cases.files import MemoryFiles
from tests.support.compose_configs import a_config, project_of

MIB = str(1024 * 1024)
_FAR = {"propagation": "far"}
# (a service, the key that is named)
REFUSED: list[tuple[dict[str, Any], str]] = [
    ({"image": "nginx 1.29"}, "image"),
    ({"image": "NGINX:latest"}, "image"),
    ({"image": "a/../../info"}, "image"),
    ({"image": "nginx:"}, "image"),
    ({"image": "https://reg.example/web"}, "image"),
    ({"image": "a" * 256}, "image"),
    ({"hostname": "h" * 65}, "hostname"),
    ({"hostname": "ü" * 33}, "hostname"),
    ({"domainname": "d" * 65}, "domainname"),
    ({"working_dir": "app"}, "working_dir"),
    ({"stop_signal": "SIGNONE"}, "stop_signal"),
    ({"isolation": "hyperv"}, "isolation"),
    ({"extra_hosts": ["db=nowhere"]}, "extra_hosts"),
    ({"dns": ["resolver"]}, "dns"),
    ({"cap_add": ["NET_ADMINS"]}, "cap_add"),
    ({"cap_drop": ["EVERYTHING"]}, "cap_drop"),
    ({"security_opt": ["no-new-things"]}, "security_opt"),
    ({"security_opt": ["no-new-privileges:maybe"]}, "security_opt"),
    ({"device_cgroup_rules": ["c 1:3 x"]}, "device_cgroup_rules"),
    ({"ipc": "public"}, "ipc"),
    ({"pid": "private"}, "pid"),
    ({"uts": "private"}, "uts"),
    ({"cgroup": "shared"}, "cgroup"),
    ({"sysctls": {"vm.swappiness": "1"}}, "sysctls.vm.swappiness"),
    (
        {"sysctls": {"net.core.somaxconn": "1"}, "network_mode": "host"},
        "sysctls.net.core.somaxconn",
    ),
    ({"sysctls": {"kernel.shmmax": "1"}, "ipc": "host"}, "sysctls.kernel.shmmax"),
    ({"ulimits": {"files": 5}}, "ulimits.files"),
    ({"ulimits": {"nofile": -1}}, "ulimits.nofile"),
    ({"mem_limit": MIB}, "mem_limit"),
    ({"deploy": {"resources": {"limits": {"memory": MIB}}}}, "deploy.resources.limits.memory"),
    ({"memswap_limit": MIB}, "memswap_limit"),
    ({"mem_limit": "9" + "0" * 7, "memswap_limit": "8" + "0" * 7}, "memswap_limit"),
    ({"cpus": 0.001}, "cpus"),
    ({"cpus": 1, "cpu_quota": 50_000}, "cpu_quota"),
    ({"cpu_period": 10}, "cpu_period"),
    ({"cpu_quota": 10}, "cpu_quota"),
    ({"cpu_shares": 1}, "cpu_shares"),
    ({"cpu_rt_period": 10, "cpu_rt_runtime": 20}, "cpu_rt_runtime"),
    ({"cpuset": "all"}, "cpuset"),
    ({"blkio_config": {"weight": 5}}, "blkio_config.weight"),
    ({"healthcheck": {"interval": "10us"}}, "healthcheck.interval"),
    (
        {"logging": {"driver": "json-file", "options": {"max-sizes": "1m"}}},
        "logging.options.max-sizes",
    ),
    ({"logging": {"driver": "local", "options": {"max-file": "none"}}}, "logging.options.max-file"),
    ({"tmpfs": ["/a:sized=1m"]}, "tmpfs[0]"),
    ({"volumes": [{"type": "volume", "target": "/"}]}, "volumes[0]"),
    (
        {
            "volumes": [
                {"type": "bind", "source": "/a", "target": "/a", "bind": {"propagation": "x"}}
            ]
        },
        "volumes[0]",
    ),
]
TAKEN: list[dict[str, Any]] = [
    {"image": "Reg.example:5000/a/b__c.d-e--f:V1.2_3@sha256:" + "0a" * 32},
    {"image": "localhost/web"},
    {"image": "[2001:db8::1]:5000/web"},
    {"image": "sha256:" + "0a" * 32},
    {"image": "a" * 255 + ":" + "t" * 128},
    {"hostname": "h" * 64, "domainname": "example.org", "stop_signal": "SIGRTMIN+3"},
    {"stop_signal": "37", "working_dir": "/app", "isolation": "default"},
    {"extra_hosts": ["a=host-gateway", "b=::1", "c:192.0.2.1"], "dns": ["192.0.2.53"]},
    {"cap_add": ["ALL", "CAP_NET_ADMIN", "sys_time"], "cap_drop": ["all"]},
    {"security_opt": ["no-new-privileges", "label=disable", "seccomp:unconfined", "apparmor=a"]},
    {"ipc": "shareable", "pid": "host", "uts": "host", "cgroup": "private"},
    {"sysctls": {"net.ipv4.ip_forward": "1", "kernel.shmmax": "1", "fs.mqueue.msg_max": "9"}},
    {"ulimits": {"nofile": 1024, "memlock": -1, "core": 0}, "shm_size": "0"},
    {"mem_limit": str(6 * 1024 * 1024), "memswap_limit": -1, "cpu_shares": 0, "cpus": 0.01},
    {"logging": {"driver": "json-file", "options": {"max-size": "10m", "max-file": "3"}}},
    {"logging": {"driver": "some-plugin", "options": {"anything": "at all"}}},
    {"tmpfs": ["/a:size=1m,mode=1777,noexec"], "cpuset": "0-3,7"},
]


@pytest.mark.parametrize(("service", "key"), REFUSED, ids=[str(each[0])[:60] for each in REFUSED])
def test_settings_that_docker_would_reject_are_deploy_errors(
    service: dict[str, Any], key: str, check_text
) -> None:
    """One fault, at the key that says it: nothing of the running service is stopped for it."""
    (fault,) = project_of(a_config(service)).deploy_errors
    assert fault.path == f"services.web.{key}"
    check_text(fault.message)


@pytest.mark.parametrize("service", TAKEN)
def test_settings_that_docker_accepts_give_no_deploy_error(service: dict[str, Any]) -> None:
    """The rules are not narrower than the engine's."""
    assert project_of(a_config(service)).deploy_errors == ()


@pytest.mark.parametrize("key", ["hostname", "dns", "extra_hosts"])
def test_hostname_and_dns_settings_are_refused_with_network_mode_service(key: str) -> None:
    """The engine refuses them for a container on another one's stack."""
    value = {"hostname": "a", "dns": ["192.0.2.1"], "extra_hosts": ["a=192.0.2.1"]}[key]
    config = a_config({key: value, "network_mode": "service:db"})
    config["services"]["db"] = {"image": "db", "command": None, "entrypoint": None}  # type: ignore[index]
    (fault,) = project_of(config).deploy_errors
    assert fault.path == f"services.web.{key}"


def test_a_refusal_names_its_file_position() -> None:
    """Whoever reads the refusal finds the line."""
    from dray.compose import Loaded, LoadRequest, load

    text = "services:\n  web:\n    image: nginx\n    hostname: " + "h" * 65 + "\n"
    loaded = load(LoadRequest(("/shop/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
    assert isinstance(loaded, Loaded)
    (refusal,) = loaded.refusals
    assert str(refusal).startswith("/shop/compose.yaml:4:15: services.web.hostname: has 65 bytes")


@pytest.mark.parametrize(
    ("service", "text"),
    [
        ({}, ""),
        ({"network_mode": "host"}, "the node's network"),
        ({"devices": [{"source": "/dev/ttyUSB0"}]}, "/dev/ttyUSB0"),
        ({"ports": [{"target": 80, "published": "80", "mode": "host"}]}, "port 80 of the node"),
        ({"ports": [{"target": 80, "published": "80"}]}, ""),
        ({"ports": [{"target": 80, "published": "80-90", "mode": "host"}]}, ""),
        ({"ports": [{"target": 80, "mode": "host"}]}, ""),
        ({"devices": [{"source": "/dev/net/tun"}, {"source": "/dev/dri"}]}, ""),
        ({"devices": [{"source": "vendor.com/class=device"}]}, ""),
        ({"image": "docker.io/library/postgres:17"}, "its database"),
        ({"image": "postgres", "tmpfs": ["/var/lib/postgresql/data"]}, ""),
        ({"image": "redis:8"}, ""),
        ({"image": "redis", "volumes": [{"type": "volume", "target": "/data"}]}, "its database"),
    ],
)
def test_exclusive_resources_force_stop_first_updates(service: dict[str, Any], text: str) -> None:
    """An update of such a service stops the old task first, and a file that differs is told so."""
    deploy = {"update_config": {"order": "start-first"}, "rollback_config": {"parallelism": 1}}
    found = project_of(a_config({**service, "deploy": deploy}))
    spec = found.project.services[0]
    assert (text in stop_first_reason(spec)) if text else stop_first_reason(spec) == ""
    places = [each.path for each in found.ignored_keys if stop_first_reason(spec) in each.message]
    assert places == (["services.web.deploy.update_config.order"] if text else [])
    assert spec.task.network_mode in (NetworkMode.CLUSTER, NetworkMode.HOST)


@pytest.mark.parametrize(
    ("mount", "order", "paths"),
    [
        ({}, "stop-first", []),
        ({}, "start-first", ["services.web.volumes"]),
        ({"source": "data"}, "start-first", ["services.web.deploy.update_config.order"]),
        ({"source": "data", "read_only": True}, "start-first", []),
        ({"source": "data"}, "stop-first", []),
    ],
)
def test_start_first_with_a_writable_named_or_anonymous_volume_gets_a_note(mount, order, paths):
    """A named volume overrides start-first, and an anonymous one is not inherited with it."""
    volumes = [{"type": "volume", "target": "/data", **mount}]
    config = a_config({"volumes": volumes, "deploy": {"update_config": {"order": order}}})
    found = project_of({**config, "volumes": {"data": {"name": "shop_data"}}})
    assert [note.path for note in found.ignored_keys] == paths


@pytest.mark.parametrize(
    ("source", "deploy", "stops_first"),
    [
        ("/srv/data", {}, True),
        ("share", {}, True),
        ("data", {"replicas": 2}, False),
        ("numbered", {"replicas": 2}, True),
        ("data", {"mode": "global"}, True),
        ("share", {"mode": "global"}, False),
        ("/srv/data", {"replicas": 2, "placement": {"max_replicas_per_node": 1}}, True),
        ("fresh", {}, False),
        ("memory", {}, False),
        ("/var/run/docker.sock", {}, False),
        ("/srv/agent.sock", {}, False),
        ("/dev/snd", {}, False),
    ],
)
def test_files_that_a_replica_has_to_itself_override_start_first(source, deploy, stops_first):
    """Sockets, devices and memory are no such files."""
    mount = {"type": "bind" if source[0] == "/" else "volume", "source": source, "target": "/data"}
    deploy = deploy | {"rollback_config": {"order": "start-first"}}
    volumes = {
        "data": {"name": "data"},
        "share": {"name": "share", "driver_opts": {"type": "nfs", "device": ":/x"}},
        "numbered": {"name": "data-{{.Task.Slot}}"},
        "fresh": {"name": "data-{{.Task.ID}}"},
        "memory": {"name": "memory", "driver_opts": {"type": "tmpfs", "device": "tmpfs"}},
    }
    found = project_of(a_config({"volumes": [mount], "deploy": deploy}) | {"volumes": volumes})
    notes = [note.path for note in found.ignored_keys if "would write to /data" in note.message]
    assert notes == ["services.web.deploy.rollback_config.order"] * stops_first


def test_a_one_letter_volume_name_is_refused_as_a_windows_drive() -> None:
    """Compose reads `a:/d` as one Windows path on every platform, and the engine refuses it."""
    from dray.compose import LoadRequest, load

    text = "services: {web: {image: nginx, volumes: ['a:/d']}}\nvolumes: {a: {}}\n"
    loaded = load(LoadRequest(("/shop/compose.yaml",)), MemoryFiles({"compose.yaml": text}))
    (refusal,) = loaded.refusals
    assert "read as a Windows drive" in str(refusal)
