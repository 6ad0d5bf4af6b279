"""Lists the keys of the Compose Specification: their values, merge rules and support status.

Interpolation, merging, structural validation, canonical output, the support check, the JSON Schema
and the manual all read this table. A key is supported unless it is marked `ignored` or `refused`.
A path pattern looks like "services.*.ports[].target": `*` is a user-defined name, `[]` the items of
a list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.compose.schema.value_types import (
    ValueType,
    either,
    ignored,
    list_of,
    map_of,
    noted,
    record,
    refused,
    scalar,
)

__all__ = ["COMPOSE", "WINDOWS_ONLY", "ValueType", "find_type", "key_paths", "walk_types"]

WINDOWS_ONLY: Final = "it is for Windows containers"
_ONE_INTERFACE: Final = "a container has one interface, on dray's network"
_OWN_NETWORK: Final = "every network is dray's own"
_SUBNETS: Final = "addresses are of the cluster's range, but for `ipv4_address`"
_IPV4: Final = "networks have IPv4 only"

_TEXT = scalar("text")
_NULL = ValueType(("null",))
_FLAG = scalar("boolean", "text", form="flag")
_MAYBE_FLAG = replace(_FLAG, keep=True)
_CAST_FLAG = replace(_FLAG, cast="boolean")
_PURE_FLAG = scalar("boolean", form="flag")
_CAST_NUMBER = scalar("number", "text", form="integer", cast="integer")
_INTEGER = scalar("integer", "text", form="integer")
_MAYBE_INTEGER = replace(_INTEGER, keep=True)
_MAYBE_COUNT = scalar("integer", "text", form="count", keep=True)
_COUNT = scalar("integer", "text", form="count")
_CPUS = scalar("number", "text", form="float")
_BYTES = scalar("number", "text", form="bytes")
_DURATION = scalar("text", form="duration")
_MAYBE_DURATION = replace(_DURATION, keep=True)
_TEXTS = list_of(_TEXT)
_UNIQUE_TEXTS = list_of(_TEXT, unique=True)
_NAMES = replace(_UNIQUE_TEXTS, item_key="key")
_TEXT_OR_TEXTS = either(_TEXT, _UNIQUE_TEXTS, form="texts")
_ANYTHING = scalar("text", "number", "boolean", "null", form="")
_PAIRS_BASE = either(map_of(_ANYTHING), _UNIQUE_TEXTS)
_LABELS = replace(_PAIRS_BASE, form="labels")
_VARIABLES = replace(_PAIRS_BASE, form="variables")
_PAIRS = replace(_PAIRS_BASE, form="pairs")
_OPTIONS = map_of(scalar("text", "number", form=""), form="options")
_COMMAND = either(_NULL, _TEXT, _TEXTS, form="command")
_HOSTS = replace(
    either(map_of(either(_TEXT, _TEXTS)), _UNIQUE_TEXTS, form="hosts"), merge="concatenate unique"
)
_EXTERNAL = replace(
    either(scalar("boolean", "text"), record({"name": noted(_TEXT, "older form")}), form="flag"),
    cast="boolean",
)
_ORDER = scalar("text", choices=("start-first", "stop-first"))


def _merged_by_key(kind: ValueType) -> ValueType:
    """Mark `KEY=value` items that a later file adds to, or replaces by key."""
    return replace(kind, merge="concatenate", item_key="key")


def _refused_models(kind: ValueType) -> ValueType:
    return refused(kind, "dray does not run models", "run the model as a service")


def _ulimit(bound: ValueType) -> ValueType:
    bounds = record({"hard": bound, "soft": bound}, "soft", "hard")
    return replace(either(scalar("integer", "text"), bounds, form="ulimit"), keep=True)


def _file_mounts(owner_fields: Mapping[str, ValueType]) -> ValueType:
    return list_of(either(_TEXT, record({"source": _TEXT, "target": _TEXT, **owner_fields})))


_OWNER_FIELDS = {
    "uid": _TEXT,
    "gid": _TEXT,
    "mode": scalar("number", "text", form="mode", keep=True),
}
_FILE_MOUNTS = _file_mounts(_OWNER_FIELDS)
_BUILD_SECRET_OWNER = {
    name: ignored(kind, "the Dockerfile's own mount says who may read it")
    for name, kind in _OWNER_FIELDS.items()
}
_DEVICE_FIELDS = {
    "capabilities": _UNIQUE_TEXTS,
    "count": scalar("text", "integer", form="device count"),
    "device_ids": noted(_UNIQUE_TEXTS, "as many GPUs as it names; dray chooses which"),
    "driver": _TEXT,
    "options": _PAIRS,
}
_HOOK_FIELDS = {
    "command": replace(_COMMAND, keep=True),
    "user": _TEXT,
    "privileged": _FLAG,
    "working_dir": _TEXT,
    "environment": _VARIABLES,
}
_HOOK = record(_HOOK_FIELDS, "command", always=("command",))
_PRE_START_HOOK = record(
    {
        **_HOOK_FIELDS,
        "image": _TEXT,
        "per_replica": refused(
            _FLAG,
            "it runs once for the service, as in Docker Compose",
            "remove it",
            neutral=(False,),
        ),
    },
    always=("command",),
)

_BUILD = either(
    _TEXT,
    record(
        {
            "context": _TEXT,
            "dockerfile": _TEXT,
            "dockerfile_inline": _TEXT,
            "entitlements": _TEXTS,
            "args": _merged_by_key(_VARIABLES),
            "ssh": replace(_PAIRS_BASE, form="ssh"),
            "labels": _merged_by_key(_LABELS),
            "cache_from": _TEXTS,
            "cache_to": _TEXTS,
            "no_cache": _FLAG,
            "no_cache_filter": _TEXT_OR_TEXTS,
            "additional_contexts": _merged_by_key(_PAIRS),
            "network": _TEXT,
            "provenance": scalar("text", "boolean"),
            "sbom": scalar("text", "boolean"),
            "pull": _FLAG,
            "target": _TEXT,
            "shm_size": scalar("integer", "text", form="bytes"),
            "extra_hosts": _HOSTS,
            "isolation": _TEXT,
            "privileged": _FLAG,
            "secrets": _file_mounts(_BUILD_SECRET_OWNER),
            "tags": replace(_TEXTS, item_key="key"),
            "ulimits": map_of(_ulimit(_INTEGER)),
            "platforms": _TEXTS,
        }
    ),
)

_BLKIO_LIMITS = list_of(
    record(
        {"path": _TEXT, "rate": scalar("integer", "text", form="bytes", keep=True)},
        extensions=False,
        form="capitals",
    )
)
_BLKIO = record(
    {
        "device_read_bps": _BLKIO_LIMITS,
        "device_read_iops": _BLKIO_LIMITS,
        "device_write_bps": _BLKIO_LIMITS,
        "device_write_iops": _BLKIO_LIMITS,
        "weight": _COUNT,
        "weight_device": list_of(
            record({"path": _TEXT, "weight": _COUNT}, extensions=False, form="capitals")
        ),
    },
    extensions=False,
)

_UPDATE = record(
    {
        "parallelism": replace(_MAYBE_COUNT, cast="integer"),
        "delay": _DURATION,
        "failure_action": _TEXT,
        "monitor": _DURATION,
        "max_failure_ratio": scalar("number", "text", form="float", cast="float"),
        "order": noted(_ORDER, "`start-first` with a port in `mode: host` is `stop-first`"),
    }
)
_DEVICES = list_of(record(_DEVICE_FIELDS, "capabilities"))
_GENERIC = list_of(
    record(
        {
            "discrete_resource_spec": record(
                {
                    "kind": replace(_TEXT, keep=True),
                    "value": scalar("number", "text", form="integer", keep=True),
                }
            )
        }
    )
)
_DEPLOY = either(
    _NULL,
    record(
        {
            "mode": _TEXT,
            "endpoint_mode": _TEXT,
            "replicas": replace(_MAYBE_INTEGER, cast="integer"),
            "labels": _merged_by_key(_LABELS),
            "rollback_config": _UPDATE,
            "update_config": _UPDATE,
            "resources": record(
                {
                    "limits": record(
                        {"cpus": _CPUS, "memory": replace(_TEXT, form="bytes"), "pids": _INTEGER}
                    ),
                    "reservations": record(
                        {
                            "cpus": _CPUS,
                            "memory": replace(_TEXT, form="bytes"),
                            "generic_resources": _GENERIC,
                            "devices": _DEVICES,
                        }
                    ),
                }
            ),
            "restart_policy": record(
                {
                    "condition": _TEXT,
                    "delay": _MAYBE_DURATION,
                    "max_attempts": replace(_MAYBE_COUNT, cast="integer"),
                    "window": _MAYBE_DURATION,
                }
            ),
            "placement": record(
                {
                    "constraints": noted(
                        _TEXTS, "as in Docker Swarm: `node.role`, `node.labels.NAME`, `node.ip` …"
                    ),
                    "preferences": list_of(record({"spread": _TEXT})),
                    "max_replicas_per_node": replace(_COUNT, cast="integer"),
                }
            ),
        },
        always=("resources", "placement"),
    ),
)

_DEVELOP = either(
    _NULL,
    record(
        {
            "watch": list_of(
                record(
                    {
                        "ignore": _TEXT_OR_TEXTS,
                        "include": _TEXT_OR_TEXTS,
                        "path": replace(_TEXT, keep=True),
                        "action": scalar(
                            "text",
                            choices=("rebuild", "sync", "restart", "sync+restart", "sync+exec"),
                            keep=True,
                        ),
                        "target": _TEXT,
                        "exec": _HOOK,
                        "initial_sync": _PURE_FLAG,
                    },
                    "path",
                    "action",
                    always=("exec",),
                )
            )
        }
    ),
)

_HEALTHCHECK = record(
    {
        "disable": _CAST_FLAG,
        "interval": _MAYBE_DURATION,
        "retries": scalar("number", "text", form="count", keep=True, cast="integer"),
        "test": replace(either(_TEXT, _TEXTS, form="test"), merge="replace"),
        "timeout": _MAYBE_DURATION,
        "start_period": _MAYBE_DURATION,
        "start_interval": _MAYBE_DURATION,
    }
)

_DEPENDS_ON = either(
    _UNIQUE_TEXTS,
    map_of(
        record(
            {
                "restart": _CAST_FLAG,
                "required": replace(_PURE_FLAG, keep=True, cast="boolean"),
                "condition": scalar(
                    "text",
                    choices=(
                        "service_started",
                        "service_healthy",
                        "service_completed_successfully",
                    ),
                ),
            },
            "condition",
        ),
        names=True,
    ),
)

_SERVICE_NETWORKS = either(
    _UNIQUE_TEXTS,
    map_of(
        either(
            record(
                {
                    "aliases": _NAMES,
                    "interface_name": ignored(_TEXT, _ONE_INTERFACE),
                    "ipv4_address": noted(
                        _TEXT, "reaches the container, whose own interface has another address"
                    ),
                    "ipv6_address": ignored(_TEXT, _IPV4),
                    "link_local_ips": ignored(_NAMES, _ONE_INTERFACE),
                    "mac_address": _TEXT,
                    "driver_opts": ignored(_OPTIONS, _OWN_NETWORK),
                    "priority": ignored(scalar("number", form="integer"), _ONE_INTERFACE),
                    "gw_priority": ignored(scalar("number", form="integer"), _ONE_INTERFACE),
                }
            ),
            _NULL,
        ),
        names=True,
    ),
)

_MODELS_OF_SERVICE = either(
    _UNIQUE_TEXTS,
    map_of(either(record({"endpoint_var": _TEXT, "model_var": _TEXT}), _NULL)),
)

_PORTS = ValueType(
    items=either(
        scalar("number", "text"),
        record(
            {
                "name": _TEXT,
                "mode": _TEXT,
                "host_ip": _TEXT,
                "target": scalar("integer", "text", form="count", cast="integer"),
                "published": scalar("text", "integer"),
                "protocol": _TEXT,
                "app_protocol": noted(_TEXT, "shown only"),
            }
        ),
    ),
    unique=True,
    item_key="port",
)

_VOLUMES_OF_SERVICE = list_of(
    either(
        _TEXT,
        record(
            {
                "type": scalar(
                    "text", choices=("bind", "volume", "tmpfs", "cluster", "npipe", "image")
                ),
                "source": _TEXT,
                "target": _TEXT,
                "read_only": _CAST_FLAG,
                "consistency": ignored(_TEXT, "Docker on Linux has one consistency"),
                "bind": record(
                    {
                        "propagation": _TEXT,
                        "create_host_path": scalar("boolean", "text", form="opt out", keep=True),
                        "recursive": scalar(
                            "text", choices=("enabled", "disabled", "writable", "readonly")
                        ),
                        "selinux": scalar("text", choices=("z", "Z")),
                    }
                ),
                "volume": record({"labels": _PAIRS, "nocopy": _CAST_FLAG, "subpath": _TEXT}),
                "tmpfs": record(
                    {
                        "size": scalar("integer", "text", form="bytes", minimum=0),
                        "mode": scalar("number", "text", form="count"),
                    }
                ),
                "image": record({"subpath": _TEXT}),
            },
            "type",
        ),
    ),
    unique=True,
)

_ENV_FILE = either(
    _TEXT,
    list_of(
        either(
            _TEXT,
            record(
                {
                    "path": replace(_TEXT, keep=True),
                    "format": _TEXT,
                    "required": scalar("boolean", "text", form="opt out", keep=True),
                },
                "path",
                extensions=False,
            ),
        )
    ),
)

_PROVIDER_OPTION = scalar("text", "number", "boolean", form="")
_PROVIDER = record(
    {
        "type": _TEXT,
        "options": map_of(either(_PROVIDER_OPTION, list_of(_PROVIDER_OPTION)), form="lists"),
    },
    "type",
)

_SERVICE = record(
    {
        "annotations": _merged_by_key(_PAIRS),
        "attach": ignored(_MAYBE_FLAG, "`dray up` follows no logs; `dray logs` does"),
        "blkio_config": _BLKIO,
        "build": replace(_BUILD, merge="build"),
        "cap_add": _NAMES,
        "cap_drop": _NAMES,
        "cgroup": scalar("text", choices=("host", "private")),
        "cgroup_parent": _TEXT,
        "command": replace(_COMMAND, keep=True, merge="replace"),
        "configs": replace(_FILE_MOUNTS, item_key="config"),
        "container_name": noted(
            scalar("text", pattern="[a-zA-Z0-9][a-zA-Z0-9_.-]+"),
            "a further name of the service in DNS",
        ),
        "cpu_count": ignored(
            scalar("text", "integer", form="integer", minimum=0, cast="integer"),
            f"{WINDOWS_ONLY}; cpus: is for all",
        ),
        "cpu_percent": ignored(
            scalar("text", "integer", form="float", minimum=0, maximum=100, cast="float"),
            f"{WINDOWS_ONLY}; cpus: is for all",
        ),
        "cpu_period": _CAST_NUMBER,
        "cpu_quota": _CAST_NUMBER,
        "cpu_rt_period": _CAST_NUMBER,
        "cpu_rt_runtime": _CAST_NUMBER,
        "cpu_shares": _CAST_NUMBER,
        "cpus": replace(_CPUS, cast="float"),
        "cpuset": _TEXT,
        "credential_spec": refused(
            record({"config": _TEXT, "file": _TEXT, "registry": _TEXT}), WINDOWS_ONLY, "remove it"
        ),
        "depends_on": replace(_DEPENDS_ON, merge="dependencies"),
        "deploy": _DEPLOY,
        "develop": ignored(_DEVELOP, "only `dray watch` and `dray up --watch` read it"),
        "device_cgroup_rules": _UNIQUE_TEXTS,
        "devices": replace(
            list_of(
                either(
                    _TEXT,
                    record({"source": _TEXT, "target": _TEXT, "permissions": _TEXT}, "source"),
                )
            ),
            item_key="device",
        ),
        "dns": _merged_by_key(_TEXT_OR_TEXTS),
        "dns_opt": _merged_by_key(_UNIQUE_TEXTS),
        "dns_search": _merged_by_key(_TEXT_OR_TEXTS),
        "domainname": _TEXT,
        "entrypoint": replace(_COMMAND, keep=True, merge="replace"),
        "env_file": noted(
            replace(_ENV_FILE, merge="concatenate", item_key="path"), "`environment` wins"
        ),
        "environment": _merged_by_key(_VARIABLES),
        "expose": noted(
            replace(list_of(scalar("text", "number"), unique=True), item_key="text"),
            "in a network, every port is reachable",
        ),
        "extends": either(
            _TEXT, record({"service": _TEXT, "file": _TEXT}, "service", extensions=False)
        ),
        "external_links": refused(
            _UNIQUE_TEXTS,
            "a container that dray does not run has no name in the cluster",
            "share an external network with its service",
        ),
        "extra_hosts": _HOSTS,
        "gpus": either(
            scalar("text", choices=("all",)), list_of(record({**_DEVICE_FIELDS}, form="open"))
        ),
        "group_add": list_of(scalar("text", "number"), unique=True),
        "healthcheck": _HEALTHCHECK,
        "hostname": _TEXT,
        "image": noted(_TEXT, "by default what `dray up` builds"),
        "init": replace(_MAYBE_FLAG, cast="boolean"),
        "ipc": _TEXT,
        "isolation": refused(_TEXT, WINDOWS_ONLY, "remove it", neutral=("default",)),
        "label_file": replace(either(_TEXT, _TEXTS, form="texts"), merge="concatenate"),
        "labels": _merged_by_key(_LABELS),
        "links": _NAMES,
        "logging": replace(
            record(
                {
                    "driver": _TEXT,
                    "options": map_of(scalar("text", "number", "null", form=""), form="options"),
                }
            ),
            merge="logging",
        ),
        "mac_address": _TEXT,
        "mem_limit": _BYTES,
        "mem_reservation": scalar("text", "integer", form="bytes"),
        "mem_swappiness": scalar("integer", "text", form="bytes"),
        "memswap_limit": _BYTES,
        "models": _refused_models(replace(_MODELS_OF_SERVICE, merge="by name")),
        "network_mode": _TEXT,
        "networks": replace(_SERVICE_NETWORKS, merge="by name"),
        "oom_kill_disable": _CAST_FLAG,
        "oom_score_adj": scalar(
            "text", "integer", form="integer", minimum=-1000, maximum=1000, cast="integer"
        ),
        "pid": scalar("text", "null"),
        "pids_limit": _CAST_NUMBER,
        "platform": _TEXT,
        "ports": _PORTS,
        "post_start": list_of(_HOOK),
        "pre_start": noted(
            list_of(_PRE_START_HOOK), "each command is a job that the service waits for"
        ),
        "pre_stop": list_of(_HOOK),
        "privileged": _CAST_FLAG,
        "profiles": _NAMES,
        "provider": refused(
            _PROVIDER,
            "dray calls no provider plugins",
            "make the service an image, or name what it provides with environment:",
            is_vital=True,
        ),
        "pull_policy": scalar(
            "text",
            pattern="always|never|build|if_not_present|missing|refresh|daily|weekly"
            "|every_([0-9]+[wdhms])+",
        ),
        "pull_refresh_after": scalar("text", form="unprinted"),
        "read_only": _CAST_FLAG,
        "restart": _TEXT,
        "runtime": _TEXT,
        "scale": noted(replace(_MAYBE_INTEGER, cast="integer"), "older form of deploy.replicas"),
        "secrets": replace(_FILE_MOUNTS, item_key="secret"),
        "security_opt": _UNIQUE_TEXTS,
        "shm_size": _BYTES,
        "stdin_open": _CAST_FLAG,
        "stop_grace_period": _MAYBE_DURATION,
        "stop_signal": _TEXT,
        "storage_opt": map_of(_ANYTHING, form="options"),
        "sysctls": _merged_by_key(_PAIRS),
        "tmpfs": _merged_by_key(_TEXT_OR_TEXTS),
        "tty": _CAST_FLAG,
        "ulimits": map_of(
            replace(_ulimit(replace(_INTEGER, cast="integer")), cast="integer", merge="replace")
        ),
        "use_api_socket": noted(
            _PURE_FLAG, "mounts `/var/run/docker.sock`, without your logins to registries"
        ),
        "user": _TEXT,
        "userns_mode": _TEXT,
        "uts": _TEXT,
        "volumes": replace(_VOLUMES_OF_SERVICE, item_key="volume"),
        "volumes_from": noted(
            _UNIQUE_TEXTS, "what the other service mounts from the node and from named volumes"
        ),
        "working_dir": _TEXT,
    },
    always=("command", "entrypoint"),
)

_NETWORK = either(
    _NULL,
    record(
        {
            "name": _TEXT,
            "driver": ignored(_TEXT, _OWN_NETWORK, neutral=("", "default", "bridge", "overlay")),
            "driver_opts": ignored(_OPTIONS, _OWN_NETWORK),
            "ipam": ignored(
                record(
                    {
                        "driver": ignored(_TEXT, _OWN_NETWORK),
                        "config": replace(
                            list_of(
                                record(
                                    {
                                        "subnet": _TEXT,
                                        "ip_range": ignored(_TEXT, _OWN_NETWORK),
                                        "gateway": _TEXT,
                                        "aux_addresses": ignored(
                                            map_of(_TEXT, form="options"), _OWN_NETWORK
                                        ),
                                    }
                                )
                            ),
                            merge="pools",
                        ),
                        "options": ignored(
                            replace(map_of(_TEXT, form="options"), item_key="key"), _OWN_NETWORK
                        ),
                    }
                ),
                _SUBNETS,
                neutral=({}, []),
            ),
            "external": _EXTERNAL,
            "internal": _CAST_FLAG,
            "attachable": ignored(_CAST_FLAG, "only containers that dray runs are on its networks"),
            "enable_ipv4": ignored(replace(_MAYBE_FLAG, cast="boolean"), _IPV4, neutral=(True,)),
            "enable_ipv6": ignored(replace(_MAYBE_FLAG, cast="boolean"), _IPV4, neutral=(False,)),
            "labels": _merged_by_key(_LABELS),
        },
        always=("ipam",),
    ),
)
_VOLUME = either(
    _NULL,
    record(
        {
            "name": _TEXT,
            "driver": _TEXT,
            "driver_opts": _OPTIONS,
            "external": _EXTERNAL,
            "labels": replace(_LABELS, merge="concatenate"),
        }
    ),
)
_FILE_FIELDS = {
    "name": _TEXT,
    "environment": _TEXT,
    "file": _TEXT,
    "external": _EXTERNAL,
    "labels": _LABELS,
    "template_driver": _TEXT,
}
_CONFIG = record({**_FILE_FIELDS, "content": _TEXT})
_SECRET = record(
    {
        **_FILE_FIELDS,
        "driver": refused(
            _TEXT, "dray calls no secret drivers", "put the secret into a file or a variable"
        ),
        "driver_opts": refused(
            _OPTIONS, "dray calls no secret drivers", "put the secret into a file or a variable"
        ),
    }
)
_MODEL = record(
    {
        "name": _TEXT,
        "model": _TEXT,
        "context_size": scalar("integer", form="integer"),
        "runtime_flags": _TEXTS,
    },
    "model",
)
_INCLUDE = list_of(
    either(
        _TEXT,
        record(
            {"path": _TEXT_OR_TEXTS, "env_file": _TEXT_OR_TEXTS, "project_directory": _TEXT},
            extensions=False,
        ),
    )
)

_TRIGGERS: Final = "like `x-dray.schedule`; without it only `dray run` runs the job"
# A job's other keys are validated as a service's.
_JOB = record(
    {
        "triggers": noted(
            record(
                {
                    "schedule": noted(_TEXT, _TRIGGERS),
                    "manual": refused(
                        _FLAG,
                        "everybody who may deploy the project may run it",
                        "remove it",
                        neutral=(True,),
                    ),
                }
            ),
            _TRIGGERS,
        )
    },
    form="open",
)

COMPOSE: Final = record(
    {
        "version": ignored(
            scalar("text", form="unprinted"), "the specification no longer has versions"
        ),
        "name": _TEXT,
        "include": replace(_INCLUDE, form="unprinted"),
        "services": map_of(_SERVICE, names=True),
        "jobs": noted(
            replace(map_of(_JOB, names=True), form="unprinted"),
            "from a draft of the specification: services that run when they are triggered",
        ),
        "models": _refused_models(map_of(_MODEL)),
        "networks": map_of(_NETWORK),
        "volumes": map_of(_VOLUME, names=True),
        "secrets": map_of(_SECRET, names=True),
        "configs": map_of(_CONFIG, names=True),
    }
)


def key_paths(kind: ValueType = COMPOSE, prefix: str = "") -> Iterator[tuple[str, ValueType]]:
    """Return every known key as its path pattern with its kind, parents first."""
    for name, inner in (kind.fields or {}).items():
        path = f"{prefix}.{name}" if prefix else name
        yield path, inner
        yield from key_paths(inner, path)
    if kind.values is not None:
        yield from key_paths(kind.values, f"{prefix}.*")
    if kind.items is not None:
        yield from key_paths(kind.items, f"{prefix}[]")


def walk_types(
    kind: ValueType = COMPOSE, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], ValueType]]:
    """Yield every value's path and type; `*` stands for any name or list item."""
    yield path, kind
    for name, inner in (kind.fields or {}).items():
        yield from walk_types(inner, (*path, name))
    for element in (kind.values, kind.items):
        if element is not None:
            yield from walk_types(element, (*path, "*"))


def find_type(path: Iterable[str | int]) -> ValueType | None:
    """Return the type at a path of a file; None if the table does not have it."""
    kind = COMPOSE
    for step in path:
        inner = kind.items if isinstance(step, int) else (kind.fields or {}).get(step, kind.values)
        if inner is None:
            return None
        kind = inner
    return kind
