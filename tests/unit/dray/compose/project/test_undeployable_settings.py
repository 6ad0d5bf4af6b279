"""Errors for valid Compose files that no cluster can run."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import pytest

from tests.support.compose_configs import a_config, project_of

Config = Mapping[str, object]


def _service(**keys: object) -> Config:
    return a_config(keys)


def _deploy(**keys: object) -> Config:
    return a_config({"deploy": keys})


def _two(web: Config, db: Config, **top: object) -> Config:
    config = a_config(web, **top)
    services = config["services"]
    assert isinstance(services, dict)
    services["db"] = {"image": "postgres", **db}
    return config


_SUBNET: Final = {"n": {"ipam": {"config": [{"subnet": "10.5.0.0/24"}]}}}
MISTAKES: Final[dict[str, tuple[Config, str]]] = {
    "restart": (_service(restart="sometimes"), "services.web.restart"),
    "restart count": (_service(restart="always:3"), "services.web.restart"),
    "pull": (_service(pull_policy="often"), "services.web.pull_policy"),
    "signal": (_service(stop_signal="term please"), "services.web.stop_signal"),
    "hosts": (_service(extra_hosts=["db"]), "services.web.extra_hosts[0]"),
    "check word": (_service(healthcheck={"test": ["RUN", "x"]}), "services.web.healthcheck.test"),
    "check shell": (
        _service(healthcheck={"test": ["CMD-SHELL"]}),
        "services.web.healthcheck.test",
    ),
    "check cmd": (_service(healthcheck={"test": ["CMD"]}), "services.web.healthcheck.test"),
    "check retries": (
        _service(healthcheck={"test": ["CMD", "x"], "retries": -1}),
        "services.web.healthcheck.retries",
    ),
    "hook": (_service(post_start=[{"user": "root"}]), "services.web.post_start[0]"),
    "mount type": (
        _service(volumes=[{"type": "nfs", "source": "a", "target": "/a"}]),
        "services.web.volumes[0].type",
    ),
    "mount relative": (
        _service(volumes=[{"type": "volume", "source": "a", "target": "a"}]),
        "services.web.volumes[0].target",
    ),
    "mount twice": (
        _service(volumes=[{"type": "tmpfs", "target": "/a"}, {"type": "tmpfs", "target": "/a/"}]),
        "services.web.volumes",
    ),
    "mount options": (
        _service(
            volumes=[
                {"type": "volume", "source": "a", "target": "/a", "bind": {"selinux": "no"}},
            ]
        ),
        "services.web.volumes[0].bind.selinux",
    ),
    "bind source": (
        _service(volumes=[{"type": "bind", "target": "/a"}]),
        "services.web.volumes[0]",
    ),
    "tmpfs source": (
        _service(volumes=[{"type": "tmpfs", "source": "a", "target": "/a"}]),
        "services.web.volumes[0].source",
    ),
    "selinux": (
        _service(
            volumes=[{"type": "bind", "source": "/x", "target": "/a", "bind": {"selinux": "q"}}]
        ),
        "services.web.volumes[0].bind.selinux",
    ),
    "tmpfs": (_service(tmpfs=["run"]), "services.web.tmpfs[0]"),
    "mode": (_service(configs=[{"source": "a", "mode": "9"}]), "services.web.configs[0].mode"),
    "ulimit": (
        _service(ulimits={"nofile": {"soft": 10, "hard": 5}}),
        "services.web.ulimits.nofile",
    ),
    "swappiness": (_service(mem_swappiness=101), "services.web.mem_swappiness"),
    "oom": (_service(oom_score_adj=-2000), "services.web.oom_score_adj"),
    "device": (
        _service(devices=[{"source": "/dev/kvm", "permissions": "x"}]),
        "services.web.devices[0].permissions",
    ),
    "gpu ids": (_service(gpus=[{"count": 1, "device_ids": ["0"]}]), "services.web.gpus[0].count"),
    "gpu count": (_service(gpus=[{"count": -5}]), "services.web.gpus[0].count"),
    "capability": (
        _deploy(resources={"reservations": {"devices": [{"count": 1}]}}),
        "services.web.deploy.resources.reservations.devices[0]",
    ),
    "generic": (
        _deploy(
            resources={
                "reservations": {
                    "generic_resources": [{"discrete_resource_spec": {"kind": "ssd", "value": 0}}]
                }
            }
        ),
        "services.web.deploy.resources.reservations.generic_resources[0].discrete_resource_spec.value",
    ),
    "generic kind": (
        _deploy(
            resources={
                "reservations": {"generic_resources": [{"discrete_resource_spec": {"value": 1}}]}
            }
        ),
        "services.web.deploy.resources.reservations.generic_resources[0]",
    ),
    "port": (_service(ports=[{"target": 70000}]), "services.web.ports[0].target"),
    "published": (
        _service(ports=[{"target": 80, "published": "http"}]),
        "services.web.ports[0].published",
    ),
    "published high": (
        _service(ports=[{"target": 80, "published": "66000"}]),
        "services.web.ports[0].published",
    ),
    "range": (
        _service(ports=[{"target": 80, "published": "90-80"}]),
        "services.web.ports[0].published",
    ),
    "port mode": (_service(ports=[{"target": 80, "mode": "mesh"}]), "services.web.ports[0].mode"),
    "protocol": (
        _service(ports=[{"target": 80, "protocol": "icmp"}]),
        "services.web.ports[0].protocol",
    ),
    "twice": (
        _service(ports=[{"target": 80, "published": "80"}, {"target": 81, "published": "80"}]),
        "services.web.ports[1]",
    ),
    "two services": (
        _two(
            {"ports": [{"target": 80, "published": "80"}]},
            {"ports": [{"target": 80, "published": "80"}]},
        ),
        "services.web.ports[0]",
    ),
    "dnsrr": (
        a_config(
            {"ports": [{"target": 80, "published": "80"}], "deploy": {"endpoint_mode": "dnsrr"}}
        ),
        "services.web.ports[0]",
    ),
    "no stack": (
        a_config({"network_mode": "service:db", "ports": [{"target": 80, "published": "80"}]}),
        "services.web.ports[0]",
    ),
    "address": (
        a_config(
            {"networks": {"n": {"ipv4_address": "10.9.0.2"}}},
            networks={"n": {"ipam": {"config": [{"subnet": "10.5.0.0/24"}]}}},
        ),
        "services.web.networks.n.ipv4_address",
    ),
    "address replicas": (
        a_config(
            {"networks": {"n": {"ipv4_address": "10.5.0.2"}}, "deploy": {"replicas": 2}},
            networks=_SUBNET,
        ),
        "services.web.networks.n.ipv4_address",
    ),
    "address text": (
        a_config({"networks": {"n": {"ipv4_address": "10.5.0"}}}, networks=_SUBNET),
        "services.web.networks.n.ipv4_address",
    ),
    "address version": (
        a_config({"networks": {"n": {"ipv4_address": "fd00::1"}}}, networks=_SUBNET),
        "services.web.networks.n.ipv4_address",
    ),
    "address without a subnet": (
        a_config({"networks": {"n": {"ipv4_address": "10.5.0.2"}}}, networks={"n": {}}),
        "services.web.networks.n.ipv4_address",
    ),
    **{
        f"address {number}": (
            a_config({"networks": {"n": {"ipv4_address": f"10.5.0.{number}"}}}, networks=_SUBNET),
            "services.web.networks.n.ipv4_address",
        )
        for number in (0, 1, 255)
    },
    "address of the gateway": (
        a_config(
            {"networks": {"n": {"ipv4_address": "10.5.0.9"}}},
            networks={
                "n": {"ipam": {"config": [{"subnet": "10.5.0.0/24", "gateway": "10.5.0.9"}]}}
            },
        ),
        "services.web.networks.n.ipv4_address",
    ),
    "subnet": (
        a_config(
            {"networks": {"n": None}},
            networks={"n": {"ipam": {"config": [{"subnet": "10.5.0.1/24"}]}}},
        ),
        "networks.n.ipam.config[0].subnet",
    ),
    "address taken": (
        _two(
            {"networks": {"n": {"ipv4_address": "10.5.0.2"}}},
            {"networks": {"n": {"ipv4_address": "10.5.0.2"}}},
            networks=_SUBNET,
        ),
        "services.web.networks.n.ipv4_address",
    ),
    "container names": (
        _two({"container_name": "w"}, {"container_name": "w"}),
        "services.web.container_name",
    ),
    "mode word": (_deploy(mode="daemon"), "services.web.deploy.mode"),
    "global replicas": (_deploy(mode="global", replicas=2), "services.web.deploy.replicas"),
    "replicas": (_deploy(replicas=-1), "services.web.deploy.replicas"),
    "many": (_deploy(replicas=3000000), "services.web.deploy.replicas"),
    "endpoint": (_deploy(endpoint_mode="lb"), "services.web.deploy.endpoint_mode"),
    "constraint": (
        _deploy(placement={"constraints": ["node.role=worker"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint key": (
        _deploy(placement={"constraints": ["node.rôle == worker"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint label": (
        _deploy(placement={"constraints": ["node.label.disk == ssd"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint engine": (
        _deploy(placement={"constraints": ["Engine.Label.os == linux"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint address": (
        _deploy(placement={"constraints": ["node.ip == 10.0.0"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint value": (
        _deploy(placement={"constraints": ["node.labels.disk == "]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "constraint node": (
        _deploy(placement={"constraints": ["node == n1"]}),
        "services.web.deploy.placement.constraints[0]",
    ),
    "spread": (
        _deploy(placement={"preferences": [{"spread": "zone"}]}),
        "services.web.deploy.placement.preferences[0].spread",
    ),
    "per node": (
        _deploy(placement={"max_replicas_per_node": -1}),
        "services.web.deploy.placement.max_replicas_per_node",
    ),
    "condition": (
        _deploy(restart_policy={"condition": "sometimes"}),
        "services.web.deploy.restart_policy.condition",
    ),
    "attempts": (
        _deploy(restart_policy={"max_attempts": -1}),
        "services.web.deploy.restart_policy.max_attempts",
    ),
    "action": (
        _deploy(update_config={"failure_action": "stop"}),
        "services.web.deploy.update_config.failure_action",
    ),
    "rollback": (
        _deploy(rollback_config={"failure_action": "rollback"}),
        "services.web.deploy.rollback_config.failure_action",
    ),
    "order": (_deploy(update_config={"order": "first"}), "services.web.deploy.update_config.order"),
    "parallelism": (
        _deploy(update_config={"parallelism": -1}),
        "services.web.deploy.update_config.parallelism",
    ),
    "ratio": (
        _deploy(update_config={"max_failure_ratio": 2}),
        "services.web.deploy.update_config.max_failure_ratio",
    ),
    "depends": (
        _service(depends_on={"db": {"condition": "ready"}}),
        "services.web.depends_on.db.condition",
    ),
    "label": (_service(labels={"dray.task-id": "x"}), "services.web.labels.dray.task-id"),
    "file gone": (
        a_config({"configs": [{"source": "c"}]}, configs={"c": {"file": "/c", "name": "shop_c"}}),
        "configs.c.file",
    ),
    "variable gone": (
        a_config(
            {"secrets": [{"source": "c"}]},
            secrets={"c": {"environment": "TOKEN", "name": "shop_c"}},
        ),
        "secrets.c.environment",
    ),
    "no content": (a_config({}, configs={"c": {"name": "shop_c"}}), "configs.c"),
    "template": (
        a_config({}, configs={"c": {"name": "shop_c", "content": "x", "template_driver": "jinja"}}),
        "configs.c.template_driver",
    ),
    "project": ({**a_config({}), "name": "my.shop"}, "name"),
    "dns": (
        {"name": "shop", "services": {"a_b": {"image": "x"}, "a-b": {"image": "x"}}},
        "services.a_b",
    ),
    "mac text": (
        a_config({"networks": {"n": {"mac_address": "02-42"}}}, networks={"n": {}}),
        "services.web.networks.n.mac_address",
    ),
    "its own network": (
        _service(container_name="hydra", network_mode="container:hydra"),
        "services.web.network_mode",
    ),
    "volumes of nobody": (
        _service(volumes_from=["container:old:ro"]),
        "services.web.volumes_from[0]",
    ),
    "volumes without a name": (
        _two({"volumes_from": ["db"]}, {"volumes": [{"type": "volume", "target": "/a"}]}),
        "services.web.volumes_from[0]",
    ),
    "first start": (
        _service(
            pre_start=[{"command": ["x"]}],
            deploy={"mode": "global"},
            volumes=[{"type": "bind", "source": "/a", "target": "/a"}],
        ),
        "services.web.pre_start",
    ),
    "unit": (_service(mem_limit="lots"), "services.web.mem_limit"),
    "mac": (
        a_config({"mac_address": "02:42:ac:11:00:02", "network_mode": "none"}),
        "services.web.mac_address",
    ),
}


@pytest.mark.parametrize(("config", "path"), MISTAKES.values(), ids=MISTAKES)
def test_an_undeployable_setting_gives_one_error_with_key_and_remedy(
    config: Config, path: str, check_text
) -> None:
    """Each mistake is one fault with the key, what is wrong and what to do."""
    result = project_of(config, contents={})
    found = [*result.load_errors, *result.deploy_errors, *result.unsupported_keys]
    assert [each.path for each in found] == [path]
    assert len(result.deploy_errors) == 1
    check_text(found)
