"""Lists the keys of the Compose Specification: their values, merge rules and support status.

Interpolation, merging, structural validation, canonical output, the support check, the JSON Schema
and the manual all read this table. A key is supported unless it is marked `mark_ignored` or
`mark_unsupported`. A path pattern looks like "services.*.ports[].target": `*` is a user-defined
name, `[]` the items of a list.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Final

from dray.cluster.simple_keys import SIMPLE_KEYS, SimpleKey, ValueKind
from dray.compose.schema.value_types import (
    ValueType,
    list_of,
    map_of,
    mark_ignored,
    mark_unsupported,
    record,
    scalar,
    union_of,
    with_doc_note,
)

WINDOWS_ONLY_REASON: Final = "it is for Windows containers"
_SINGLE_INTERFACE_REASON: Final = "a container has a single interface, on dray's network"
_MANAGED_NETWORK_REASON: Final = "dray manages all networks itself"
_IPAM_IGNORED_REASON: Final = "addresses come from the cluster's range, except for `ipv4_address`"

_STRING = scalar("text")
_NULL = ValueType(("null",))
_BOOL = scalar("boolean", "text", form="flag")
_OPTIONAL_BOOL = replace(_BOOL, prints_empty_value=True)
_INTERPOLATED_BOOL = replace(_BOOL, cast="boolean")
_STRICT_BOOL = scalar("boolean", form="flag")
_INTERPOLATED_INTEGER = scalar("number", "text", form="integer", cast="integer")
_INTEGER = scalar("integer", "text", form="integer")
_OPTIONAL_INTEGER = replace(_INTEGER, prints_empty_value=True)
_OPTIONAL_COUNT = scalar("integer", "text", form="count", keep=True)
_COUNT = scalar("integer", "text", form="count")
_CPUS = scalar("number", "text", form="float")
_BYTE_SIZE = scalar("number", "text", form="bytes")
_DURATION = scalar("text", form="duration")
_OPTIONAL_DURATION = replace(_DURATION, prints_empty_value=True)
_STRING_LIST = list_of(_STRING)
_UNIQUE_STRING_LIST = list_of(_STRING, unique=True)
_NAME_LIST = replace(_UNIQUE_STRING_LIST, item_key="key")
_STRING_OR_LIST = union_of(_STRING, _UNIQUE_STRING_LIST, form="texts")
_ANY_SCALAR = scalar("text", "number", "boolean", "null", form="")
_MAPPING_OR_LIST = union_of(map_of(_ANY_SCALAR), _UNIQUE_STRING_LIST)
_LABELS = replace(_MAPPING_OR_LIST, form="labels")
_ENV_VARIABLES = replace(_MAPPING_OR_LIST, form="variables")
_KEY_VALUE_PAIRS = replace(_MAPPING_OR_LIST, form="pairs")
_DRIVER_OPTIONS = map_of(scalar("text", "number", form=""), form="options")
_COMMAND = union_of(_NULL, _STRING, _STRING_LIST, form="command")
_EXTRA_HOSTS = replace(
    union_of(map_of(union_of(_STRING, _STRING_LIST)), _UNIQUE_STRING_LIST, form="hosts"),
    merge="concatenate unique",
)
_EXTERNAL = replace(
    union_of(
        scalar("boolean", "text"),
        record({"name": with_doc_note(_STRING, "older form")}),
        form="flag",
    ),
    cast="boolean",
)
_UPDATE_ORDER = scalar("text", choices=("start-first", "stop-first"))


def _merged_by_key(value_type: ValueType) -> ValueType:
    """Mark `KEY=value` items that a later file adds to, or replaces by key."""
    return replace(value_type, merge="concatenate", item_key="key")


def _unsupported_models_type(value_type: ValueType) -> ValueType:
    return mark_unsupported(value_type, "dray does not run models", "run the model as a service")


def _ulimit_type(bound: ValueType) -> ValueType:
    bounds = record({"hard": bound, "soft": bound}, "soft", "hard")
    return replace(
        union_of(scalar("integer", "text"), bounds, form="ulimit"), prints_empty_value=True
    )


def _file_mounts_type(owner_fields: Mapping[str, ValueType]) -> ValueType:
    return list_of(
        union_of(_STRING, record({"source": _STRING, "target": _STRING, **owner_fields}))
    )


_FILE_OWNER_FIELDS = {
    "uid": _STRING,
    "gid": _STRING,
    "mode": scalar("number", "text", form="mode", keep=True),
}
_FILE_MOUNTS = _file_mounts_type(_FILE_OWNER_FIELDS)
_BUILD_SECRET_OWNER_FIELDS = {
    name: mark_ignored(value_type, "the Dockerfile's secret mount sets its permissions")
    for name, value_type in _FILE_OWNER_FIELDS.items()
}
_DEVICE_REQUEST_FIELDS = {
    "capabilities": _UNIQUE_STRING_LIST,
    "count": scalar("text", "integer", form="device count"),
    "device_ids": _UNIQUE_STRING_LIST,
    "driver": _STRING,
    "options": _KEY_VALUE_PAIRS,
}
_HOOK_FIELDS = {
    "command": replace(_COMMAND, prints_empty_value=True),
    "user": _STRING,
    "privileged": _BOOL,
    "working_dir": _STRING,
    "environment": _ENV_VARIABLES,
}
_LIFECYCLE_HOOK = record(_HOOK_FIELDS, "command", always=("command",))

_BUILD = union_of(
    _STRING,
    record(
        {
            "context": _STRING,
            "dockerfile": _STRING,
            "dockerfile_inline": _STRING,
            "entitlements": _STRING_LIST,
            "args": _merged_by_key(_ENV_VARIABLES),
            "ssh": replace(_MAPPING_OR_LIST, form="ssh"),
            "labels": _merged_by_key(_LABELS),
            "cache_from": _STRING_LIST,
            "cache_to": _STRING_LIST,
            "no_cache": _BOOL,
            "no_cache_filter": _STRING_OR_LIST,
            "additional_contexts": _merged_by_key(_KEY_VALUE_PAIRS),
            "network": _STRING,
            "provenance": scalar("text", "boolean"),
            "sbom": scalar("text", "boolean"),
            "pull": _BOOL,
            "target": _STRING,
            "shm_size": scalar("integer", "text", form="bytes"),
            "extra_hosts": _EXTRA_HOSTS,
            "isolation": _STRING,
            "privileged": _BOOL,
            "secrets": _file_mounts_type(_BUILD_SECRET_OWNER_FIELDS),
            "tags": replace(_STRING_LIST, item_key="key"),
            "ulimits": map_of(_ulimit_type(_INTEGER)),
            "platforms": _STRING_LIST,
        }
    ),
)

_BLKIO_LIMITS = list_of(
    record(
        {"path": _STRING, "rate": scalar("integer", "text", form="bytes", keep=True)},
        extensions=False,
        form="capitals",
    )
)
_BLKIO_CONFIG = record(
    {
        "device_read_bps": _BLKIO_LIMITS,
        "device_read_iops": _BLKIO_LIMITS,
        "device_write_bps": _BLKIO_LIMITS,
        "device_write_iops": _BLKIO_LIMITS,
        "weight": _COUNT,
        "weight_device": list_of(
            record({"path": _STRING, "weight": _COUNT}, extensions=False, form="capitals")
        ),
    },
    extensions=False,
)

_UPDATE_CONFIG = record(
    {
        "parallelism": replace(_OPTIONAL_COUNT, cast="integer"),
        "delay": _DURATION,
        "failure_action": _STRING,
        "monitor": _DURATION,
        "max_failure_ratio": scalar("number", "text", form="float", cast="float"),
        "order": with_doc_note(
            _UPDATE_ORDER,
            "`start-first` is `stop-first` with a port in `mode: host`, or if a replica has "
            "writable files to itself",
        ),
    }
)
_DEVICE_REQUESTS = list_of(record(_DEVICE_REQUEST_FIELDS, "capabilities"))
_GENERIC_RESOURCES = list_of(
    record(
        {
            "discrete_resource_spec": record(
                {
                    "kind": replace(_STRING, prints_empty_value=True),
                    "value": scalar("number", "text", form="integer", keep=True),
                }
            )
        }
    )
)
_DEPLOY = union_of(
    _NULL,
    record(
        {
            "mode": _STRING,
            "endpoint_mode": _STRING,
            "replicas": replace(_OPTIONAL_INTEGER, cast="integer"),
            "labels": _merged_by_key(_LABELS),
            "rollback_config": _UPDATE_CONFIG,
            "update_config": _UPDATE_CONFIG,
            "resources": record(
                {
                    "limits": record(
                        {"cpus": _CPUS, "memory": replace(_STRING, form="bytes"), "pids": _INTEGER}
                    ),
                    "reservations": record(
                        {
                            "cpus": _CPUS,
                            "memory": replace(_STRING, form="bytes"),
                            "generic_resources": _GENERIC_RESOURCES,
                            "devices": _DEVICE_REQUESTS,
                        }
                    ),
                }
            ),
            "restart_policy": record(
                {
                    "condition": _STRING,
                    "delay": _OPTIONAL_DURATION,
                    "max_attempts": replace(_OPTIONAL_COUNT, cast="integer"),
                    "window": _OPTIONAL_DURATION,
                }
            ),
            "placement": record(
                {
                    "constraints": with_doc_note(
                        _STRING_LIST,
                        "as in Docker Swarm: `node.role`, `node.labels.NAME`, `node.ip` …",
                    ),
                    "preferences": list_of(record({"spread": _STRING})),
                    "max_replicas_per_node": replace(_COUNT, cast="integer"),
                }
            ),
        },
        always=("resources", "placement"),
    ),
)

_DEVELOP = union_of(
    _NULL,
    record(
        {
            "watch": list_of(
                record(
                    {
                        "ignore": _STRING_OR_LIST,
                        "include": _STRING_OR_LIST,
                        "path": replace(_STRING, prints_empty_value=True),
                        "action": scalar(
                            "text",
                            choices=("rebuild", "sync", "restart", "sync+restart", "sync+exec"),
                            keep=True,
                        ),
                        "target": _STRING,
                        "exec": _LIFECYCLE_HOOK,
                        "initial_sync": _STRICT_BOOL,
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
        "disable": _INTERPOLATED_BOOL,
        "interval": _OPTIONAL_DURATION,
        "retries": scalar("number", "text", form="count", keep=True, cast="integer"),
        "test": replace(union_of(_STRING, _STRING_LIST, form="test"), merge="replace"),
        "timeout": _OPTIONAL_DURATION,
        "start_period": _OPTIONAL_DURATION,
        "start_interval": _OPTIONAL_DURATION,
    }
)

_DEPENDS_ON = union_of(
    _UNIQUE_STRING_LIST,
    map_of(
        record(
            {
                "restart": _INTERPOLATED_BOOL,
                "required": replace(_STRICT_BOOL, prints_empty_value=True, cast="boolean"),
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

_SERVICE_NETWORKS = union_of(
    _UNIQUE_STRING_LIST,
    map_of(
        union_of(
            record(
                {
                    "aliases": _NAME_LIST,
                    "use_service_name_alias": with_doc_note(
                        replace(_OPTIONAL_BOOL, cast="boolean"),
                        "other projects still resolve `web.shop`",
                    ),
                    "interface_name": mark_ignored(_STRING, _SINGLE_INTERFACE_REASON),
                    "ipv4_address": with_doc_note(
                        _STRING, "reaches the container, whose own interface has another address"
                    ),
                    "ipv6_address": mark_ignored(
                        _STRING, "IPv6 addresses come from the cluster's range"
                    ),
                    "link_local_ips": mark_ignored(_NAME_LIST, _SINGLE_INTERFACE_REASON),
                    "mac_address": _STRING,
                    "driver_opts": mark_ignored(_DRIVER_OPTIONS, _MANAGED_NETWORK_REASON),
                    "priority": mark_ignored(
                        scalar("number", form="integer"), _SINGLE_INTERFACE_REASON
                    ),
                    "gw_priority": mark_ignored(
                        scalar("number", form="integer"), _SINGLE_INTERFACE_REASON
                    ),
                }
            ),
            _NULL,
        ),
        names=True,
    ),
)

_MODELS_OF_SERVICE = union_of(
    _UNIQUE_STRING_LIST,
    map_of(union_of(record({"endpoint_var": _STRING, "model_var": _STRING}), _NULL)),
)

_PORTS = ValueType(
    items=union_of(
        scalar("number", "text"),
        record(
            {
                "name": _STRING,
                "mode": _STRING,
                "host_ip": _STRING,
                "target": scalar("integer", "text", form="count", cast="integer"),
                "published": scalar("text", "integer"),
                "protocol": _STRING,
                "app_protocol": with_doc_note(_STRING, "informational only"),
            }
        ),
    ),
    unique=True,
    item_key="port",
)

_VOLUMES_OF_SERVICE = list_of(
    union_of(
        _STRING,
        record(
            {
                "type": scalar(
                    "text", choices=("bind", "volume", "tmpfs", "cluster", "npipe", "image")
                ),
                "source": _STRING,
                "target": _STRING,
                "read_only": _INTERPOLATED_BOOL,
                "consistency": mark_ignored(_STRING, "Docker on Linux ignores it"),
                "bind": record(
                    {
                        "propagation": _STRING,
                        "create_host_path": scalar("boolean", "text", form="opt out", keep=True),
                        "recursive": scalar(
                            "text", choices=("enabled", "disabled", "writable", "readonly")
                        ),
                        "selinux": scalar("text", choices=("z", "Z")),
                    }
                ),
                "volume": record(
                    {"labels": _KEY_VALUE_PAIRS, "nocopy": _INTERPOLATED_BOOL, "subpath": _STRING}
                ),
                "tmpfs": record(
                    {
                        "size": scalar("integer", "text", form="bytes", minimum=0),
                        "mode": scalar("number", "text", form="count"),
                    }
                ),
                "image": record({"subpath": _STRING}),
            },
            "type",
        ),
    ),
    unique=True,
)

_PRE_START_HOOK = record(
    {
        **_HOOK_FIELDS,
        "image": _STRING,
        "volumes": _VOLUMES_OF_SERVICE,
        "per_replica": mark_unsupported(
            _BOOL,
            "it runs once for the service, as in Docker Compose",
            "remove it",
            neutral=(False,),
        ),
    },
    always=("command",),
)

_ENV_FILE = union_of(
    _STRING,
    list_of(
        union_of(
            _STRING,
            record(
                {
                    "path": replace(_STRING, prints_empty_value=True),
                    "format": _STRING,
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
        "type": _STRING,
        "options": map_of(union_of(_PROVIDER_OPTION, list_of(_PROVIDER_OPTION)), form="lists"),
    },
    "type",
)

_TYPE_BY_KIND: Final[Mapping[ValueKind, ValueType]] = {
    "text": _STRING,
    "signal": _STRING,
    "flag": _INTERPOLATED_BOOL,
    "optional flag": replace(_OPTIONAL_BOOL, cast="boolean"),
    "integer": _INTERPOLATED_INTEGER,
    "mask": scalar("integer", "text", "null", form="integer", minimum=0, cast="mask", keep=True),
    "microseconds": _INTERPOLATED_INTEGER,
    "size": _BYTE_SIZE,
    "list": _UNIQUE_STRING_LIST,
    "names": _NAME_LIST,
    "text or list": _merged_by_key(_STRING_OR_LIST),
    "pairs": _merged_by_key(_KEY_VALUE_PAIRS),
    "options": map_of(_ANY_SCALAR, form="options"),
}


def _build_simple_type(key: SimpleKey) -> ValueType:
    if key.bounds is None:
        return _TYPE_BY_KIND[key.kind]
    low, high = key.bounds
    return scalar("text", "integer", form="integer", minimum=low, maximum=high, cast="integer")


_SERVICE_FIELDS = {
    **{name: _build_simple_type(key) for name, key in SIMPLE_KEYS.items()},
    # A simple key appears again only if its syntax or support differs from that of its kind.
    "attach": mark_ignored(_OPTIONAL_BOOL, "only `dray up` in the foreground reads it"),
    "blkio_config": _BLKIO_CONFIG,
    "build": replace(_BUILD, merge="build"),
    "cgroup": scalar("text", choices=("host", "private")),
    "command": replace(_COMMAND, prints_empty_value=True, merge="replace"),
    "configs": replace(_FILE_MOUNTS, item_key="config"),
    "container_name": with_doc_note(
        scalar("text", pattern="[a-zA-Z0-9][a-zA-Z0-9_.-]+"),
        "the container's name, and a DNS name of the service",
    ),
    "cpu_count": mark_ignored(
        scalar("text", "integer", form="integer", minimum=0, cast="integer"),
        f"{WINDOWS_ONLY_REASON}; use `cpus`",
    ),
    "cpu_percent": mark_ignored(
        scalar("text", "integer", form="float", minimum=0, maximum=100, cast="float"),
        f"{WINDOWS_ONLY_REASON}; use `cpus`",
    ),
    "cpus": replace(_CPUS, cast="float"),
    "credential_spec": mark_unsupported(
        record({"config": _STRING, "file": _STRING, "registry": _STRING}),
        WINDOWS_ONLY_REASON,
        "remove it",
    ),
    "depends_on": replace(_DEPENDS_ON, merge="dependencies"),
    "deploy": _DEPLOY,
    "develop": mark_ignored(_DEVELOP, "only `dray watch` and `dray up --watch` read it"),
    "devices": replace(
        list_of(
            union_of(
                _STRING,
                record({"source": _STRING, "target": _STRING, "permissions": _STRING}, "source"),
            )
        ),
        item_key="device",
    ),
    "dns_opt": _merged_by_key(_UNIQUE_STRING_LIST),
    "entrypoint": replace(_COMMAND, prints_empty_value=True, merge="replace"),
    "env_file": with_doc_note(
        replace(_ENV_FILE, merge="concatenate", item_key="path"), "`environment` wins"
    ),
    "environment": _merged_by_key(_ENV_VARIABLES),
    "expose": with_doc_note(
        replace(list_of(scalar("text", "number"), unique=True), item_key="text"),
        "in a network, every port is reachable",
    ),
    "extends": union_of(
        _STRING, record({"service": _STRING, "file": _STRING}, "service", extensions=False)
    ),
    "external_links": mark_unsupported(
        _UNIQUE_STRING_LIST,
        "a container that dray does not run has no name in the cluster",
        "share an external network with its service",
    ),
    "extra_hosts": _EXTRA_HOSTS,
    "gpus": union_of(
        scalar("text", choices=("all",)),
        list_of(record({**_DEVICE_REQUEST_FIELDS}, form="open")),
    ),
    "group_add": list_of(scalar("text", "number"), unique=True),
    "healthcheck": _HEALTHCHECK,
    "hostname": _STRING,
    "image": with_doc_note(_STRING, "defaults to the image that `dray up` builds"),
    "isolation": mark_unsupported(_STRING, WINDOWS_ONLY_REASON, "remove it", neutral=("default",)),
    "label_file": replace(union_of(_STRING, _STRING_LIST, form="texts"), merge="concatenate"),
    "labels": _merged_by_key(_LABELS),
    "links": _NAME_LIST,
    "logging": replace(
        record(
            {
                "driver": _STRING,
                "options": map_of(scalar("text", "number", "null", form=""), form="options"),
            }
        ),
        merge="logging",
    ),
    "mac_address": _STRING,
    "mem_limit": _BYTE_SIZE,
    "mem_reservation": scalar("text", "integer", form="bytes"),
    "mem_swappiness": scalar("integer", "text", form="bytes"),
    "models": _unsupported_models_type(replace(_MODELS_OF_SERVICE, merge="by name")),
    "network_mode": _STRING,
    "networks": replace(_SERVICE_NETWORKS, merge="by name"),
    "pid": scalar("text", "null"),
    "pids_limit": _INTERPOLATED_INTEGER,
    "platform": _STRING,
    "ports": _PORTS,
    "post_start": list_of(_LIFECYCLE_HOOK),
    "pre_start": with_doc_note(
        list_of(_PRE_START_HOOK), "each command is a job that the service waits for"
    ),
    "pre_stop": list_of(_LIFECYCLE_HOOK),
    "profiles": _NAME_LIST,
    "provider": mark_unsupported(
        _PROVIDER,
        "dray does not run provider plugins",
        "run it from an image, or pass its address in environment:",
        is_vital=True,
    ),
    "pull_policy": scalar(
        "text",
        pattern="always|never|build|if_not_present|missing|refresh|daily|weekly"
        "|every_([0-9]+[wdhms])+",
    ),
    "pull_refresh_after": scalar("text", form="unprinted"),
    "restart": _STRING,
    "scale": with_doc_note(
        replace(_OPTIONAL_INTEGER, cast="integer"), "older form of deploy.replicas"
    ),
    "secrets": replace(_FILE_MOUNTS, item_key="secret"),
    "security_opt": _UNIQUE_STRING_LIST,
    "stop_grace_period": _OPTIONAL_DURATION,
    "tmpfs": _merged_by_key(_STRING_OR_LIST),
    "ulimits": map_of(
        replace(_ulimit_type(replace(_INTEGER, cast="integer")), cast="integer", merge="replace")
    ),
    "umask": with_doc_note(_TYPE_BY_KIND["mask"], "needs Docker Engine 29.8"),
    "use_api_socket": with_doc_note(
        _STRICT_BOOL, "mounts `/var/run/docker.sock`, without your registry credentials"
    ),
    "volumes": replace(_VOLUMES_OF_SERVICE, item_key="volume"),
    "volumes_from": with_doc_note(
        _UNIQUE_STRING_LIST,
        "the other service's bind mounts and named volumes",
    ),
}
_SERVICE = record(dict(sorted(_SERVICE_FIELDS.items())), always=("command", "entrypoint"))

_NETWORK = union_of(
    _NULL,
    record(
        {
            "name": _STRING,
            "driver": mark_ignored(
                _STRING, _MANAGED_NETWORK_REASON, neutral=("", "default", "bridge", "overlay")
            ),
            "driver_opts": mark_ignored(_DRIVER_OPTIONS, _MANAGED_NETWORK_REASON),
            "ipam": mark_ignored(
                record(
                    {
                        "driver": mark_ignored(_STRING, _MANAGED_NETWORK_REASON),
                        "config": replace(
                            list_of(
                                record(
                                    {
                                        "subnet": _STRING,
                                        "ip_range": mark_ignored(_STRING, _MANAGED_NETWORK_REASON),
                                        "gateway": _STRING,
                                        "aux_addresses": mark_ignored(
                                            map_of(_STRING, form="options"), _MANAGED_NETWORK_REASON
                                        ),
                                    }
                                )
                            ),
                            merge="pools",
                        ),
                        "options": mark_ignored(
                            replace(map_of(_STRING, form="options"), item_key="key"),
                            _MANAGED_NETWORK_REASON,
                        ),
                    }
                ),
                _IPAM_IGNORED_REASON,
                neutral=({}, []),
            ),
            "external": _EXTERNAL,
            "internal": _INTERPOLATED_BOOL,
            "attachable": mark_ignored(
                _INTERPOLATED_BOOL, "plain containers can join every network"
            ),
            "enable_ipv4": mark_ignored(
                replace(_OPTIONAL_BOOL, cast="boolean"),
                "every container has an IPv4 address",
                neutral=(True,),
            ),
            "enable_ipv6": replace(_OPTIONAL_BOOL, cast="boolean"),
            "labels": _merged_by_key(_LABELS),
        },
        always=("ipam",),
    ),
)
_VOLUME = union_of(
    _NULL,
    record(
        {
            "name": _STRING,
            "driver": _STRING,
            "driver_opts": _DRIVER_OPTIONS,
            "external": _EXTERNAL,
            "labels": replace(_LABELS, merge="concatenate"),
        }
    ),
)
_CONFIG_AND_SECRET_FIELDS = {
    "name": _STRING,
    "environment": _STRING,
    "file": _STRING,
    "external": _EXTERNAL,
    "labels": _LABELS,
    "template_driver": _STRING,
}
_CONFIG = record({**_CONFIG_AND_SECRET_FIELDS, "content": _STRING})
_SECRET = record(
    {
        **_CONFIG_AND_SECRET_FIELDS,
        "driver": mark_unsupported(
            _STRING, "dray has no secret drivers", "put the secret into a file or a variable"
        ),
        "driver_opts": mark_unsupported(
            _DRIVER_OPTIONS,
            "dray has no secret drivers",
            "put the secret into a file or a variable",
        ),
    }
)
_MODEL = record(
    {
        "name": _STRING,
        "model": _STRING,
        "context_size": scalar("integer", form="integer"),
        "runtime_flags": _STRING_LIST,
    },
    "model",
)
_INCLUDE = list_of(
    union_of(
        _STRING,
        record(
            {"path": _STRING_OR_LIST, "env_file": _STRING_OR_LIST, "project_directory": _STRING},
            extensions=False,
        ),
    )
)

_TRIGGERS_NOTE: Final = "like `x-dray.schedule`; without it only `dray run` runs the job"
# A job's other keys are validated as a service's.
_JOB = record(
    {
        "triggers": with_doc_note(
            record(
                {
                    "schedule": with_doc_note(_STRING, _TRIGGERS_NOTE),
                    "manual": mark_unsupported(
                        _BOOL,
                        "any user who can deploy the project can run it",
                        "remove it",
                        neutral=(True,),
                    ),
                }
            ),
            _TRIGGERS_NOTE,
        )
    },
    form="open",
)

COMPOSE_FILE_TYPE: Final = record(
    {
        "version": mark_ignored(
            scalar("text", form="unprinted"), "the specification no longer has versions"
        ),
        "name": _STRING,
        "include": replace(_INCLUDE, form="unprinted"),
        "services": map_of(_SERVICE, names=True),
        "jobs": with_doc_note(
            replace(map_of(_JOB, names=True), form="unprinted"),
            "from a draft of the specification: services that run when they are triggered",
        ),
        "models": _unsupported_models_type(map_of(_MODEL)),
        "networks": map_of(_NETWORK),
        "volumes": map_of(_VOLUME, names=True),
        "secrets": map_of(_SECRET, names=True),
        "configs": map_of(_CONFIG, names=True),
    }
)


def key_paths(
    value_type: ValueType = COMPOSE_FILE_TYPE, prefix: str = ""
) -> Iterator[tuple[str, ValueType]]:
    """Return every known key as its path pattern with its kind, parents first."""
    for name, inner in (value_type.fields or {}).items():
        path = f"{prefix}.{name}" if prefix else name
        yield path, inner
        yield from key_paths(inner, path)
    if value_type.values is not None:
        yield from key_paths(value_type.values, f"{prefix}.*")
    if value_type.items is not None:
        yield from key_paths(value_type.items, f"{prefix}[]")


def walk_types(
    value_type: ValueType = COMPOSE_FILE_TYPE, path: tuple[str, ...] = ()
) -> Iterator[tuple[tuple[str, ...], ValueType]]:
    """Yield every value's path and type; `*` stands for any name or list item."""
    yield path, value_type
    for name, inner in (value_type.fields or {}).items():
        yield from walk_types(inner, (*path, name))
    for element in (value_type.values, value_type.items):
        if element is not None:
            yield from walk_types(element, (*path, "*"))


def find_type(path: Iterable[str | int]) -> ValueType | None:
    """Return the type at a path of a file; None if the table does not have it."""
    value_type = COMPOSE_FILE_TYPE
    for step in path:
        inner = (
            value_type.items
            if isinstance(step, int)
            else (value_type.fields or {}).get(step, value_type.values)
        )
        if inner is None:
            return None
        value_type = inner
    return value_type
