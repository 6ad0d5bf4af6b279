"""Every model field and every Compose key is classified for tenants."""

from __future__ import annotations

import dataclasses
import fnmatch
import typing
from pathlib import Path

import pytest

from dray.access.allowances import FLAG_ITEMS, VALUE_ITEMS, check_allowances
from dray.compose.schema.support import KEY_SUPPORT_TABLE
from dray.compose.schema.value_types import SupportStatus
from dray.model import Logging, ProjectSpec
from dray.scheduler.access.core.policy.enforcement import list_unmet_needs
from dray.scheduler.access.core.policy.fields import RULES_BY_CLASS, Need, find_needs
from dray.views import Role, User
from tests.support.compose_configs import a_config, project_of
from tests.unit.dray.compose.key_support import daemon_samples as daemons
from tests.unit.dray.compose.key_support import loader_samples as loader
from tests.unit.dray.compose.key_support import runtime_samples as runtime

SERVICE = "services.*."
DEPLOY = {
    "labels": {"a": "b"},
    "mode": "replicated",
    "replicas": 2,
    "placement": {
        "constraints": ["node.role==worker"],
        "max_replicas_per_node": 1,
        "preferences": [{"spread": "node.labels.zone"}],
    },
    "resources": {"reservations": {"cpus": 1, "memory": "8388608"}},
}
ATTACHMENT = {
    "interface_name": "eth1", "ipv6_address": "fd00::1", "link_local_ips": ["169.254.7.7"],
    "driver_opts": {"a": "b"}, "priority": 1, "gw_priority": 1,
}  # fmt: skip
NETWORK = {
    "driver": "bridge", "driver_opts": {"a": "b"}, "attachable": True, "enable_ipv4": True,
    "enable_ipv6": False, "labels": {"a": "b"}, "ipam": {"config": [{"subnet": "10.9.0.0/24"}]},
}  # fmt: skip
# Samples of the keys that the tables of effects lack, as (service, top level). Each stands for the
# keys below it too.
MORE_SAMPLES = {
    **{
        SERVICE + key: (service, {})
        for key, service in {
            "deploy": {"deploy": DEPLOY},
            "mem_reservation": {"mem_reservation": "8388608"},
            "network_mode": {"network_mode": "host"},
            "platform": {"platform": "linux/amd64"},
            "scale": {"scale": 2},
            "pre_start[].volumes": {
                "pre_start": [{"volumes": [{"type": "bind", "source": "/a", "target": "/a"}]}]
            },
            "pull_policy": {"pull_policy": "never"},
            "pull_refresh_after": {"pull_policy": "refresh", "pull_refresh_after": "1h"},
            "ports[].app_protocol": {"ports": [{"target": 80, "app_protocol": "http"}]},
            "volumes[].consistency": {
                "volumes": [{"type": "volume", "target": "/a", "consistency": "cached"}]
            },
            "x-dray.disk": {"x-dray": {"disk": "1g"}},
            "x-dray.policy": {"x-dray": {"policy": "spread"}},
            "x-dray.tolerations": {"x-dray": {"tolerations": [{"key": "gpu"}]}},
        }.items()
    },
    **{
        f"{SERVICE}networks.*.{key}": ({"networks": {"a": {key: value}}}, {"networks": {"a": {}}})
        for key, value in ATTACHMENT.items()
    },
    **{
        f"networks.*.{key}": ({}, {"networks": {"a": {key: value}}})
        for key, value in NETWORK.items()
    },
    **{
        f"{kind}.*.labels": ({}, {kind: {"a": {"file": "/a", "labels": {"a": "b"}}}})
        for kind in ("configs", "secrets")
    },
    "x-dray.labels": ({}, {"x-dray": {"labels": {"a": "b"}}}),
    "x-dray.policy": ({}, {"x-dray": {"policy": "spread"}}),
}
# These never reach the cluster.
CLIENT_KEYS = (
    "version",
    *(SERVICE + key for key in ("attach", "build", "cpu_count", "cpu_percent", "develop")),
)
# The item that the sample of a key needs; `?` stands for a bracket. All other samples need none.
ITEM_BY_KEY = {
    **{key: key for key in (
        "cap_add", "cgroup", "cgroup_parent", "ipc", "network_mode", "oom_kill_disable", "pid",
        "runtime", "storage_opt", "userns_mode", "uts",
    )},
    "*privileged": "privileged",
    "*mac_address": "mac_address",
    "annotations": "annotation",
    "blkio_config*": "blkio_config",
    "cpu_rt_*": "cpu_realtime",
    "device_cgroup_rules": "device_cgroup_rule",
    "devices*": "device",
    "deploy.resources.reservations.devices*": "gpus",
    "gpus*": "gpus",
    "networks.*.ipv?_address": "ip_address",
    "networks.*.link_local_ips": "ip_address",
    "networks.*.driver_opts": "network_option",
    "use_api_socket": "docker_socket",
    "ports": "port",
    "services.*.volumes": "host_path",
    "pre_start??.volumes*": "host_path",
    **{f"volumes??.{key}": "host_path" for key in ("source", "target", "read_only")},
    "volumes??.bind*": "host_path",
    "volumes??.bind": "mount_option",
    "volumes??.bind.propagation": "mount_option",
    "volumes??.image*": "image_mount",
    "volumes.*.driver": "volume_driver",
    "volumes.*.driver_opts": "volume_option",
    "x-dray.*affinity??.service_label": "affinity",
    "x-dray.autoscale.prometheus*": "prometheus",
    "x-dray.docker_socket": "docker_socket",
    "x-dray.gpu*": "gpus",
    "x-dray.preempt": "preempt",
    "x-dray.priority": "priority",
    "x-dray.tolerations*": "toleration",
}  # fmt: skip
# No item allows these.
FORBIDDEN_KEYS = (
    "volumes.*.x-dray.copies",
    "volumes.*.x-dray.every",  # `every` needs `copies`
    "volumes.*.x-dray.backup.consistent",
    f"{SERVICE}volumes[].x-dray",
    f"{SERVICE}x-dray.read_metrics",
)


def is_below(path, parent):
    """Return whether a key is `parent` or one of its subkeys."""
    return f"{path}.".startswith((f"{parent}.", f"{parent}[]"))


def load_sample(path):
    """Return a project that sets a key."""
    key = path.removeprefix(SERVICE) if path.startswith(SERVICE) else None
    if path in loader.EFFECTS:
        return loader._loaded(loader.EFFECTS[path][1]).project
    if path in daemons.TOP:
        return daemons.projected({}, **daemons.TOP[path][1]).project
    if key in daemons.SERVICE and path not in MORE_SAMPLES:
        return daemons.projected(daemons.SERVICE[key][1]).project
    if key in runtime.TOLD:
        return project_of(a_config({key: runtime.TOLD[key]})).project
    if key in runtime.NESTED:
        return project_of(a_config(runtime.NESTED[key][1])).project
    for parent, (service, top) in MORE_SAMPLES.items():
        if is_below(path, parent):
            return project_of(a_config(service, **top), allow_ignored=True).project
    return pytest.fail(f"add a sample of {path} to MORE_SAMPLES")


def test_every_compose_key_needs_exactly_its_expected_allowances():
    """A refusal's items are valid and sufficient. Unsupported keys are refused for all roles."""
    wrong = {}
    for row in KEY_SUPPORT_TABLE:
        is_local = row.path in loader.UNSAYABLE or any(
            is_below(row.path, key) for key in CLIENT_KEYS
        )
        if is_local or row.status is SupportStatus.UNSUPPORTED:
            continue
        project, key = load_sample(row.path), row.path.removeprefix(SERVICE)
        needs = list(find_needs(project, project.name))
        if any(is_below(row.path, forbidden) for forbidden in FORBIDDEN_KEYS):
            assert not all(need.is_allowable for need in needs), key
            continue
        expected = {
            item
            for keys, item in ITEM_BY_KEY.items()
            if keys == row.path or fnmatch.fnmatchcase(key, keys)
        }
        if {need.text.partition("=")[0] for need in needs} != expected:
            wrong[key] = [need.text for need in needs]
            continue
        tenant = User("ann", Role.TENANT, allowed=tuple(need.text for need in needs))
        check_allowances(tenant)
        assert not list_unmet_needs(tenant, needs), key
    assert not wrong, str(wrong)


def test_every_project_spec_field_has_a_tenant_policy_rule():
    """A new field fails here until somebody has decided whether it is safe."""
    fields, pending = set(), [ProjectSpec]
    while pending:
        kind = pending.pop()
        pending += typing.get_args(kind)
        if dataclasses.is_dataclass(kind):
            fields |= {f"{kind.__name__}.{field.name}" for field in dataclasses.fields(kind)}
            pending += typing.get_type_hints(kind).values()
    listed = {f"{kind.__name__}.{name}" for kind, rules in RULES_BY_CLASS.items() for name in rules}
    assert not fields - listed, (
        f"tenants cannot use {sorted(fields - listed)}. Classify them in RULES_BY_CLASS of "
        "scheduler/access/core/policy/fields.py: add a field to the string of its class if no "
        "value can reach the node or another project; otherwise give it a rule such as `_require`"
    )


def test_an_unclassified_field_is_refused_when_it_is_set(monkeypatch):
    """No allowance covers it."""
    monkeypatch.setitem(RULES_BY_CLASS, Logging, {})
    assert not list(find_needs(Logging(), "shop", "services.web"))
    assert list(find_needs(Logging("local"), "shop", "services.web")) == [
        Need("services.web", "the unclassified field Logging.driver", is_allowable=False)
    ]


def test_the_tenant_guide_lists_every_allowance():
    """Admins look them up there."""
    guide = (Path(__file__).parents[4] / "docs/guides/access.md").read_text()
    spellings = [*(f"`{item}`" for item in FLAG_ITEMS), *(f"`{item}=" for item in VALUE_ITEMS)]
    assert [text for text in spellings if text not in guide] == []
