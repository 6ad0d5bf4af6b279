"""Sample values of the Compose keys that the daemons apply."""

from __future__ import annotations

from typing import Any, Final

from dray.compose.project import ConversionResult
from tests.support.compose_configs import a_config, project_of

_HOOK: Final = {"command": ["x"]}
_PORT: Final = {"target": 80, "mode": "ingress"}
_VOLUME: Final = {"type": "volume", "source": "data", "target": "/a"}
_BIND: Final = {"type": "bind", "source": "/a", "target": "/a"}
_SCALED: Final[dict[str, Any]] = {"min": 1, "max": 4, "cpu_percent": 70}
_SCALED_OTHERWISE: Final[dict[str, dict[str, Any]]] = {
    "": {"max": 5},
    ".min": {"min": 2},
    ".max": {"max": 5},
    ".cpu_percent": {"cpu_percent": 60},
    ".memory_percent": {"memory_percent": 60},
    ".connections": {"connections": 60},
    ".requests": {"requests": 60},
    **{
        f".prometheus{word}": {"prometheus": {"url": "u", "query": "q", "target": 5}}
        for word in ("", ".url", ".query", ".target")
    },
    **{
        f".queue{word}": {"queue": {"command": "x", "target": 5}}
        for word in ("", ".command", ".target")
    },
}
_Case = tuple[dict[str, Any], dict[str, Any]]


def _policy(name: str, key: str, value: object) -> _Case:
    return {"deploy": {name: {"parallelism": 1}}}, {"deploy": {name: {key: value}}}


def _device(**more: object) -> dict[str, Any]:
    device = {"capabilities": ["gpu"], "count": 1, **more}
    return {"deploy": {"resources": {"reservations": {"devices": [device]}}}}


def _after(**more: object) -> dict[str, Any]:
    return {"depends_on": {"db": {"condition": "service_started", **more}}}


def _generic(kind: str, value: int) -> dict[str, Any]:
    spec = {"discrete_resource_spec": {"kind": kind, "value": value}}
    return {"deploy": {"resources": {"reservations": {"generic_resources": [spec]}}}}


def _gpus(**more: object) -> dict[str, Any]:
    return {"gpus": [{"count": 1, **more}]}


def x(word: str, value: object) -> dict[str, Any]:
    """Return a mapping with one `x-dray` key."""
    return {"x-dray": {word: value}}


def _rule(word: str, **more: object) -> dict[str, Any]:
    return x(word, [{"service": "db", **more}])


_AUTH = {"service": "sso/a", "port": 80}


def _route(**more: object) -> dict[str, Any]:
    return x("ingress", [{"host": "a.test", "port": 80, **more}])


def _files(kind: str, **more: object) -> dict[str, Any]:
    return {kind: [{"source": "a", **more}]}


# path: (a service, and the same with the key or another value of it)
SERVICE: Final[dict[str, _Case]] = {
    "restart": ({}, {"restart": "always"}),
    "pre_start": ({}, {"pre_start": [_HOOK]}),
    "post_start": ({}, {"post_start": [_HOOK]}),
    "pre_stop": ({}, {"pre_stop": [_HOOK]}),
    **{
        f"{hook}[].{key}": ({hook: [_HOOK]}, {hook: [{**_HOOK, key: value}]})
        for hook in ("post_start", "pre_start", "pre_stop")
        for key, value in {
            "command": ["y"],
            "environment": {"A": "1"},
            "privileged": True,
            "user": "5",
            "working_dir": "/srv",
        }.items()
    },
    "pre_start[].image": ({"pre_start": [_HOOK]}, {"pre_start": [{**_HOOK, "image": "busybox"}]}),
    "deploy.endpoint_mode": ({}, {"deploy": {"endpoint_mode": "dnsrr"}}),
    "networks.*.ipv4_address": (
        {"networks": {"front": {}}},
        {"networks": {"front": {"ipv4_address": "10.5.0.9"}}},
    ),
    **{
        f"deploy.{name}": ({}, {"deploy": {name: {"parallelism": 3}}})
        for name in ("update_config", "rollback_config")
    },
    **{
        f"deploy.{name}.{key}": _policy(name, key, value)
        for name in ("update_config", "rollback_config")
        for key, value in {
            "delay": "9s",
            "failure_action": "continue",
            "max_failure_ratio": 0.5,
            "monitor": "9s",
            "order": "start-first",
            "parallelism": 7,
        }.items()
    },
    "deploy.restart_policy": ({}, {"deploy": {"restart_policy": {"condition": "any"}}}),
    **{
        f"deploy.restart_policy.{key}": ({}, {"deploy": {"restart_policy": {key: value}}})
        for key, value in {
            "condition": "on-failure",
            "delay": "9s",
            "max_attempts": 7,
            "window": "9s",
        }.items()
    },
    "deploy.resources.reservations.generic_resources": ({}, _generic("disk", 1)),
    **{
        f"deploy.resources.reservations.generic_resources[].discrete_resource_spec{key}": case
        for key, case in {
            "": ({}, _generic("disk", 1)),
            ".kind": (_generic("disk", 1), _generic("fpga", 1)),
            ".value": (_generic("disk", 1), _generic("disk", 2)),
        }.items()
    },
    "deploy.resources.reservations.devices": ({}, _device()),
    **{
        f"deploy.resources.reservations.devices[].{key}": (_device(), _device(**{key: value}))
        for key, value in {
            "capabilities": ["gpu", "tpu"],
            "count": 2,
            "driver": "nvidia",
            "options": {"a": "b"},
        }.items()
    },
    "deploy.resources.reservations.devices[].device_ids": (
        _device(),
        _device(count=None, device_ids=["0", "1"]),
    ),
    "gpus": ({}, _gpus()),
    **{
        f"gpus[].{key}": (_gpus(), _gpus(**{key: value}))
        for key, value in {
            "capabilities": ["utility"],
            "count": 2,
            "driver": "nvidia",
            "options": {"a": "b"},
        }.items()
    },
    "gpus[].device_ids": (_gpus(), _gpus(count=None, device_ids=["0", "1"])),
    "depends_on": ({}, {"depends_on": {"db": {"condition": "service_started"}}}),
    "depends_on.*.condition": (
        {"depends_on": {"db": {"condition": "service_started"}}},
        {"depends_on": {"db": {"condition": "service_healthy"}}},
    ),
    **{
        f"depends_on.*.{key}": (_after(), _after(**{key: value}))
        for key, value in {"required": False, "restart": True}.items()
    },
    "networks.*": ({}, {"networks": {"front": None}}),
    "networks.default": ({}, {"networks": {"default": {}}}),
    "networks.*.aliases": (
        {"networks": {"front": None}},
        {"networks": {"front": {"aliases": ["www"]}}},
    ),
    "networks.*.use_service_name_alias": (
        {"networks": {"front": None}},
        {"networks": {"front": {"use_service_name_alias": False}}},
    ),
    "container_name": ({}, {"container_name": "mine"}),
    "expose": ({}, {"expose": ["80"]}),
    "networks.*.mac_address": (
        {"networks": {"front": None}},
        {"networks": {"front": {"mac_address": "02:42:ac:11:00:02"}}},
    ),
    "mac_address": (
        {"networks": {"front": None}},
        {"networks": {"front": None}, "mac_address": "02:42:ac:11:00:02"},
    ),
    "links": ({}, {"links": ["db:database"]}),
    "network_mode": ({}, {"network_mode": "none"}),
    "ports[]": ({}, {"ports": [_PORT]}),
    **{
        f"ports[].{key}": ({"ports": [_PORT]}, {"ports": [{**_PORT, key: value}]})
        for key, value in {
            "target": 81,
            "published": "8080",
            "protocol": "udp",
            "mode": "host",
            "host_ip": "127.0.0.1",
            "name": "http",
        }.items()
    },
    "volumes[]": ({}, {"volumes": [_VOLUME]}),
    "volumes_from": ({}, {"volumes_from": ["db"]}),
    "use_api_socket": ({}, {"use_api_socket": True}),
    **{
        f"volumes[].{key}": ({"volumes": [one]}, {"volumes": [{**one, **other}]})
        for key, one, other in (
            ("type", _BIND, {"type": "tmpfs", "source": None}),
            ("source", _BIND, {"source": "/b"}),
            ("target", _BIND, {"target": "/b"}),
            ("read_only", _BIND, {"read_only": True}),
            ("bind", _BIND, {"bind": {"propagation": "rshared"}}),
            ("bind.create_host_path", _BIND, {"bind": {"create_host_path": False}}),
            ("bind.propagation", _BIND, {"bind": {"propagation": "rshared"}}),
            ("bind.recursive", _BIND, {"bind": {"recursive": "disabled"}}),
            ("bind.selinux", _BIND, {"bind": {"selinux": "z"}}),
            ("volume", _VOLUME, {"volume": {"nocopy": True}}),
            ("volume.labels", _VOLUME, {"volume": {"labels": {"a": "b"}}}),
            ("volume.nocopy", _VOLUME, {"volume": {"nocopy": True}}),
            ("volume.subpath", _VOLUME, {"volume": {"subpath": "b"}}),
        )
    },
    **{
        path: ({}, _files(kind))
        for kind in ("configs", "secrets")
        for path in (kind, f"{kind}[].source")
    },
    **{
        f"{kind}[].{key}": (_files(kind), _files(kind, **{key: value}))
        for kind in ("configs", "secrets")
        for key, value in {"target": "/b", "uid": "5", "gid": "5", "mode": "0400"}.items()
    },
    **{
        path: case
        for word in ("affinity", "anti_affinity")
        for path, case in {
            f"x-dray.{word}": ({}, x(word, ["db"])),
            f"x-dray.{word}[].service": ({}, _rule(word)),
            f"x-dray.{word}[].service_label": ({}, x(word, [{"service_label": "a=b"}])),
            f"x-dray.{word}[].node_label": ({}, x(word, [{"node_label": "a=b"}])),
            f"x-dray.{word}[].required": (_rule(word), _rule(word, required=True)),
            f"x-dray.{word}[].topology": (_rule(word), _rule(word, topology="zone")),
            f"x-dray.{word}[].weight": (_rule(word), _rule(word, weight=7)),
        }.items()
    },
    "x-dray.singleton": ({}, x("singleton", True)),
    "x-dray.priority": ({}, x("priority", 7)),
    "x-dray.preempt": ({}, x("preempt", True)),
    "x-dray.failover_delay": ({}, x("failover_delay", "30s")),
    "x-dray.timeout": (x("schedule", "never"), {"x-dray": {"schedule": "never", "timeout": "1m"}}),
    "x-dray.unavailable_max": ({}, x("unavailable_max", 2)),
    **{
        f"x-dray.autoscale{key}": (x("autoscale", _SCALED), x("autoscale", _SCALED | more))
        for key, more in _SCALED_OTHERWISE.items()
    },
    "x-dray.canary": ({}, x("canary", {"pause": "1m"})),
    "x-dray.canary.steps": (x("canary", {"pause": "5m"}), x("canary", {"steps": [10]})),
    "x-dray.canary.pause": (
        x("canary", {"steps": [5]}),
        x("canary", {"steps": [5], "pause": "1m"}),
    ),
    "x-dray.canary.error_percent": (
        x("canary", {"pause": "1m"}),
        x("canary", {"pause": "1m", "error_percent": 0.5}),
    ),
    "x-dray.blue_green": ({}, x("blue_green", True)),
    "x-dray.rebalance": ({}, x("rebalance", "off")),
    "x-dray.gpu": ({}, x("gpu", {"count": 1})),
    "x-dray.gpu.count": (x("gpu", {"count": 1}), x("gpu", {"count": 2})),
    "x-dray.gpu.fraction": (x("gpu", {"count": 1}), x("gpu", {"fraction": 0.5})),
    "x-dray.gpu.models": (x("gpu", {"count": 1}), x("gpu", {"count": 1, "models": ["a"]})),
    "x-dray.volume_loss": ({}, x("volume_loss", "accept")),
    "x-dray.docker_socket": ({}, x("docker_socket", "engine")),
    "x-dray.read_metrics": ({}, x("read_metrics", True)),
    "x-dray.prefer_same_zone": ({}, x("prefer_same_zone", True)),
    "x-dray.set": ({}, x("set", False)),
    "x-dray.set.name": (x("set", True), x("set", {"name": "etcd"})),
    "x-dray.set.primary": (x("set", True), x("set", {"primary": "is-leader"})),
    "x-dray.wait_for_ports": ({}, x("wait_for_ports", False)),
    "x-dray.on_unhealthy": ({}, x("on_unhealthy", "keep")),
    "x-dray.on_restart": ({}, x("on_restart", "replace")),
    "x-dray.session_affinity": ({}, x("session_affinity", "client_ip")),
    "x-dray.ingress": ({}, x("ingress", ["a.test:80/https"])),
    **{
        f"x-dray.ingress[].{key}": (_route(), _route(**{key: value}))
        for key, value in {
            "host": "b.test",
            "port": 81,
            "path": "/b",
            "scheme": "http",
            "certificate": "a",
            "redirect_from": ["www.a.test"],
            "strip_path": True,
            "users": {"ann": f"$2y$05${'a' * 53}"},
            "headers": {"X-Shop": "5 %"},
            "body_max": "10m",
            "unavailable_page": "<h1>Back soon</h1>",
            "timeout": "30s",
            "sticky": True,
            "compress": True,
            "grpc": True,
            "shared_with": ["blog"],
            "allow": ["192.0.2.0/24"],
            "forward_auth": _AUTH,
        }.items()
    },
    **{
        f"x-dray.ingress[].forward_auth.{key}": (
            _route(forward_auth=_AUTH),
            _route(forward_auth=_AUTH | {key: value}),
        )
        for key, value in {"service": "sso/b", "port": 81, "path": "/b", "headers": ["B"]}.items()
    },
    "x-ports": ({}, {"x-ports": ["a.test:80/https"]}),
    "x-dray.schedule": ({}, x("schedule", "@daily")),
    **{
        f"x-dray.schedule.{key}": (
            x("schedule", {"cron": "@daily"}),
            x("schedule", {"cron": "@daily", key: value}),
        )
        for key, value in {
            "cron": "@hourly",
            "timezone": "Europe/Berlin",
            "overlap": "wait",
            "missed": "skip",
        }.items()
    },
}
_FRONT: Final = {"name": "shop_front", "ipam": {"config": [{"subnet": "10.5.0.0/24"}]}}
# path: (an entry of the file's top, and the same with another value of the key)
TOP: Final[dict[str, _Case]] = {
    "x-dray.gang": ({}, {"x-dray": {"gang": True}}),
    **{
        f"volumes.*.x-dray.{key}": (
            {"volumes": {"a": {"x-dray": {"copies": 2}}}},
            {"volumes": {"a": {"x-dray": {"copies": 2, key: value}}}},
        )
        for key, value in {"copies": 3, "every": "1m"}.items()
    },
    **{
        f"{kind}.*.{key}": (
            {kind: {"a": entry}},
            {kind: {"a": entry | {"x-dray": {"shared_with": ["blog"]}}}},
        )
        for kind, entry in {
            "networks": {},
            "volumes": {},
            "configs": {"file": "/a"},
            "secrets": {"file": "/a"},
        }.items()
        for key in ("x-dray", "x-dray.shared_with")
    },
    **{
        f"networks.*.{key}": ({"networks": {"a": {}}}, {"networks": {"a": {key: value}}})
        for key, value in {
            "name": "mine",
            "external": True,
            "internal": True,
            "enable_ipv6": True,
        }.items()
    },
    **{
        f"volumes.*.{key}": ({"volumes": {"a": {}}}, {"volumes": {"a": {key: value}}})
        for key, value in {
            "name": "mine",
            "driver": "nfs",
            "external": True,
            "driver_opts": {"a": "b"},
            "labels": {"a": "b"},
        }.items()
    },
    **{
        f"{kind}.*.{key}": (
            {kind: {"a": {"file": "/a"}}},
            {kind: {"a": {key: value} if key == "external" else {"file": "/a", key: value}}},
        )
        for kind in ("configs", "secrets")
        for key, value in {
            "name": "mine",
            "external": True,
            "template_driver": "golang",
        }.items()
    },
}


def projected(service: dict[str, Any], **top: object) -> ConversionResult:
    """Convert a project that has these service keys and top-level keys."""
    config = a_config(
        service,
        **{
            "networks": {"default": {"name": "shop_default"}, "front": _FRONT},
            "volumes": {"data": {"name": "shop_data"}},
            **{kind: {"a": {"name": "shop_a", "file": "/a"}} for kind in ("configs", "secrets")},
            **top,
        },
    )
    services: Any = config["services"]
    services["db"] = {"image": "x", "command": None, "entrypoint": None, "volumes": [_VOLUME]}
    result = project_of(config)
    assert not result.unsupported_keys, [str(each) for each in result.unsupported_keys]
    assert not result.deploy_errors, [str(each) for each in result.deploy_errors]
    return result


_HOOK_VALUES: Final = {
    "command": ["b"], "user": "1", "privileged": True, "working_dir": "/a", "environment": ["A=b"]
}  # fmt: skip
_HOOKS: Final = {"before": {"command": ["a"]}, "after": {"command": ["a"]}}
# key below `backup`: what is added to a policy with both hooks
_BACKUP: Final[dict[str, dict[str, Any]]] = {
    ".keep.within": {"keep": {"within": "3h"}},
    **{
        f".keep.{tier}": {"keep": {tier: 3}}
        for tier in ("last", "hourly", "daily", "weekly", "monthly", "yearly")
    },
    **{
        f".{key}": {key: value}
        for key, value in {
            "to": "b",
            "schedule": "@hourly",
            "timezone": "Europe/Berlin",
            "keep": 3,
            "verify": "@weekly",
            "pause": "1s",
            "consistent": False,
            "before": "b",
            "after": "b",
            "hook_timeout": "1m",
        }.items()
    },
    **{
        f".{hook}.{key}": {hook: _HOOKS[hook] | {key: value}}
        for hook in _HOOKS
        for key, value in _HOOK_VALUES.items()
    },
}


def _backed_up_volume(**keys: object) -> dict[str, Any]:
    backup = {"to": "a", **_HOOKS, **keys}
    return {"volumes": {"data": {"name": "shop_data", "x-dray": {"backup": backup}}}}


def _backed_up_bind(**keys: object) -> dict[str, Any]:
    extensions = {"backup": {"to": "a", **_HOOKS, **keys}}
    return {"volumes": [{"type": "bind", "source": "/a", "target": "/a", "x-dray": extensions}]}


TOP.update(
    {
        f"volumes.*.x-dray.backup{key}": (_backed_up_volume(), _backed_up_volume(**keys))
        for key, keys in (_BACKUP | {"": {"to": "b"}, ".service": {"service": "db"}}).items()
    }
)
SERVICE.update(
    {
        f"volumes[].x-dray.backup{key}": (_backed_up_bind(), _backed_up_bind(**keys))
        for key, keys in (_BACKUP | {"": {"to": "b"}, ".service": {"service": "web"}}).items()
    }
    | {"volumes[].x-dray": (_backed_up_bind(), _backed_up_bind(to="b"))}
)
