"""Classifies every field of the project model for tenants: an allow-list.

A field that is not listed here is refused whenever it differs from its default.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

from dray import model
from dray.scheduler.access.core.policy import values
from dray.scheduler.access.core.policy.values import Forbidden


@dataclass(frozen=True, slots=True)
class Need:
    """Something in a project that a tenant may not use by default.

    Attributes:
        path: Its Compose key, such as "services.web.cap_add".
        text: The item that allows it, or its description if there is none.
        is_allowable: Whether `text` is an item.
    """

    path: str
    text: str
    is_allowable: bool = True


@dataclass(frozen=True, slots=True)
class _Rule:
    """Judges a field that is set.

    Attributes:
        key: Its Compose key below the service, volume or network.
        judge: Yields what it needs, given its value, the object that has it, and the project.
    """

    key: str
    judge: Callable[[Any, Any, str], Iterable[str]]


_Rules: TypeAlias = Mapping[str, _Rule | None]


def _classify(safe: str = "", /, **rules: _Rule) -> _Rules:
    """Return the rules of a class. Objects inside any field are checked by their own class."""
    return {**dict.fromkeys(safe.split()), **rules}


def _require(key: str, item: str = "") -> _Rule:
    """Require one item, whatever the value is."""
    return _Rule(key, lambda *_: [item or key])


def _forbid(key: str) -> _Rule:
    return _Rule(key, lambda *_: [Forbidden(key)])


def _require_each(
    key: str, item: str = "", safe: str = "(?!)", to_text: Callable[[Any], str] = str
) -> _Rule:
    """Require ITEM=VALUE for a value or each of a tuple, unless it matches the pattern `safe`."""

    def judge(value: Any, *_: object) -> Iterator[str]:
        texts = map(to_text, value if isinstance(value, tuple) else (value,))
        return (f"{item or key}={text}" for text in texts if not re.fullmatch(safe, text))

    return _Rule(key, judge)


def _require_names(key: str, item: str = "", safe: str = "(?!)") -> _Rule:
    """Require ITEM=NAME for each name of a string map."""
    return _require_each(key, item, safe, lambda pair: pair[0])


def _require_if(key: str, item: str, is_unsafe: Callable[[int], bool]) -> _Rule:
    return _Rule(key, lambda number, *_: [f"{item}={number}"] if is_unsafe(number) else [])


def _judge_with(key: str, judge: Callable[[Any, str], Iterable[str]]) -> _Rule:
    """Judge the whole object that has the field."""
    return _Rule(key, lambda _, owner, project: judge(owner, project))


_LABELS: Final = _Rule("labels", lambda labels, _, project: values.judge_labels(labels, project))
_SUBPATH: Final = _Rule("volumes", lambda path, *_: values.judge_subpath(path))
_PORT: Final = _judge_with("ports", values.judge_port)
_ROUTE: Final = _judge_with("x-dray.ingress", values.judge_route)
_ADDRESS: Final = _require_each("networks", "ip_address")  # hides that address from all containers
_DEFAULT_CPU_SHARES: Final = 1024
# Each applies to the container's own namespace, and raises no limit of the node.
_SAFE_SYSCTLS: Final = (
    r"kernel\.shm_rmid_forced|net\.core\.somaxconn|net\.ipv4\.(ip_local_port_range"
    r"|ip_local_reserved_ports|ip_unprivileged_port_start|ping_group_range|tcp_syncookies"
    r"|tcp_fin_timeout|tcp_keepalive_(time|intvl|probes))"
)
_SAFE_TMPFS_OPTIONS: Final = (
    r"r[ow]|(no)?(exec|suid|atime)|nodev|(size|mode|uid|gid|nr_inodes)=[0-9]+[a-zA-Z%]{0,2}"
)
_SAFE_LOG_OPTIONS: Final = r"max-(size|file)|compress|mode|tag|(labels|env)(-regex)?"

# Who may use a volume, network, config, secret, host name or port by its name is decided for all
# roles, in `commands/core/rules`. Nodes decide which images a tenant may run.
RULES_BY_CLASS: Final[Mapping[type, _Rules]] = {
    model.ProjectSpec: _classify(
        "name services networks volumes configs secrets policy gang labels backups"
    ),
    model.BackupPolicy: _classify(
        # `enforcement` checks the service that runs the hooks and the health check.
        "target schedule timezone keep keep_tiers verify pause_s service before after"
        " hook_timeout_s",
        volume=_Rule(
            "source",
            lambda _, policy, __: [Forbidden("a backup of a bind mount")] if policy.is_bind else [],
        ),
        is_consistent=_Rule("consistent", lambda *_: [Forbidden("consistent: false")]),
    ),
    model.Retention: _classify("last within_s hourly daily weekly monthly yearly"),
    model.NetworkSpec: _classify(
        "key name external internal attachable ipam_pools enable_ipv4 enable_ipv6 shared_with",
        driver=_require_each("driver", "network_driver", "bridge|overlay"),
        driver_opts=_require_names("driver_opts", "network_option", "encrypted"),
        ipam_driver=_require_each("ipam.driver", "network_driver", "default"),
        labels=_LABELS,
    ),
    model.IpamPool: _classify("subnet ip_range gateway aux_addresses"),
    model.LocalDirectory: _classify("digest is_file"),
    model.VolumeSpec: _classify(
        "key local external shared_with replication_interval_s has_explicit_single_copy "
        "has_explicit_interval",
        name=_judge_with("name", values.judge_volume_name),
        driver=_require_each("driver", "volume_driver", "local"),
        driver_opts=_judge_with("driver_opts", values.judge_volume_options),
        # Replicas take disk space on other nodes, and create a pool there.
        copies=_Rule("x-dray.copies", lambda *_: [Forbidden("a replicated volume")]),
        labels=_LABELS,
    ),
    model.ConfigSpec: _classify(
        "key name external content template_driver shared_with", labels=_LABELS
    ),
    model.SecretSpec: _classify(
        "key name external content template_driver shared_with stored_key",
        labels=_LABELS,
        driver=_forbid("driver"),
        driver_opts=_forbid("driver_opts"),
    ),
    model.ServiceSpec: _classify(
        "name task mode placement update rollback endpoint_mode ports depends_on dray image_pin "
        # A tenant's `image_content` names an image in its project's namespace only.
        "local_paths image_content",
        labels=dataclasses.replace(_LABELS, key="deploy.labels"),
    ),
    model.LocalPath: _classify("target place key"),
    model.ServiceMode: _classify("kind replicas parallel_max"),
    model.Placement: _classify("constraints spread_over replicas_per_node_max platforms"),
    model.PlacementConstraint: _classify("key op value"),
    model.UpdatePolicy: _classify(
        "parallelism delay_s failure_action monitor_s failure_ratio_max order prefers_rollback "
        "has_default_order has_default_monitor"
    ),
    model.PublishedPort: _classify(
        "target protocol mode host_ip name app_protocol",
        published=_PORT,
        published_end=_PORT,
        target_end=_PORT,
        takes_over=_require("ports", "port_takeover"),
    ),
    model.Dependency: _classify("service condition restart required"),
    model.ImagePin: _classify("digest resolved_unix_s is_adopted"),
    model.TaskTemplate: _classify(
        # `container_name` is only a DNS alias on the service's networks.
        "container reservations restart networks network_mode_target container_name expose links "
        "force",
        network_mode=_judge_with("network_mode", values.judge_network_mode),
    ),
    model.RestartPolicy: _classify("condition delay_s attempts_max window_s"),
    model.Link: _classify("service alias"),
    model.NetworkAttachment: _classify(
        "network aliases priority gateway_priority interface_name use_service_name_alias",
        ipv4_address=_ADDRESS,
        ipv6_address=_ADDRESS,
        link_local_ips=_ADDRESS,
        mac_address=_require_each("mac_address"),
        driver_opts=_require_names("networks", "network_option"),
    ),
    model.ResourceReservations: _classify(
        "cpu_millis memory_bytes disk_bytes pids generic",
        gpu=_require("gpus"),
        devices=_require("gpus"),
    ),
    model.GenericResource: _classify("kind quantity"),
    model.GpuRequest: _classify("count millis_per_gpu models"),
    model.DeviceRequest: _classify(
        "count device_ids capabilities options", driver=_require_each("gpus", "device", "nvidia")
    ),
    model.ContainerSpec: _classify(
        "image entrypoint command environment user group_add working_dir hostname domainname init "
        "tty stdin_open stop_signal stop_grace_s configs secrets devices healthcheck post_start "
        "pre_stop logging dns dns_search dns_opt extra_hosts security limits placeholders umask",
        labels=_LABELS,
        annotations=_require_names("annotations", "annotation"),  # they configure the OCI runtime
        mounts=_judge_with("volumes", values.judge_mounts),
        runtime=_require_each("runtime"),  # the node's default may be a sandbox, so also runc
        isolation=_require_each("isolation", "runtime", "default"),
        engine_socket=_require("x-dray.docker_socket", "docker_socket=engine"),
        read_metrics=_forbid("x-dray.read_metrics"),  # metrics show all projects
    ),
    model.ImageOptions: _classify("reference platform pull_policy pull_refresh_after_s"),
    model.EnvVar: _classify("name value"),
    model.Mount: _classify(
        # See `ContainerSpec.mounts`.
        "kind source target read_only bind volume tmpfs files_digest server_directory",
        consistency=_require_each("volumes", "mount_option", "default|consistent|cached|delegated"),
        image_subpath=_SUBPATH,
    ),
    model.ServerDirectory: _classify("node path key"),
    model.BindOptions: _classify(
        "create_host_path",
        propagation=_require_each("volumes", "mount_option", "r?private"),
        selinux=_require_each("volumes", "mount_option", "z|Z"),
        recursive=_require_each("volumes", "mount_option", "enabled|disabled|readonly"),
    ),
    model.VolumeOptions: _classify(
        "nocopy", subpath=_SUBPATH, labels=dataclasses.replace(_LABELS, key="volumes")
    ),
    model.TmpfsOptions: _classify(
        "size_bytes mode", options=_require_each("tmpfs", "mount_option", _SAFE_TMPFS_OPTIONS)
    ),
    model.FileMount: _classify(
        "source target uid gid",
        # The file is written on the node.
        mode=_Rule(
            "configs/secrets",
            lambda mode, *_: [Forbidden("a file mode above 0777")] if mode & ~0o777 else [],
        ),
    ),
    model.DeviceMapping: _classify("target permissions", source=_require_each("devices", "device")),
    model.Healthcheck: _classify(
        "kind command interval_s timeout_s start_period_s start_interval_s retries"
    ),
    model.Hook: _classify(
        "command user working_dir environment",
        privileged=_require("post_start/pre_stop", "privileged"),
    ),
    model.Logging: _classify(
        driver=_require_each("logging.driver", "log_driver", "json-file|local|none"),
        options=_require_names("logging.options", "log_option", _SAFE_LOG_OPTIONS),
    ),
    model.Security: _classify(
        "read_only cap_drop",
        privileged=_require("privileged"),
        cap_add=_judge_with("cap_add", values.judge_capabilities),
        security_opt=_judge_with("security_opt", values.judge_security_options),
        userns_mode=_require_each("userns_mode"),
        pid_mode=_require_each("pid", safe="service:.+"),
        ipc_mode=_require_each("ipc", safe="none|private|shareable|service:.+"),
        uts_mode=_require_each("uts"),
        cgroup_mode=_require_each("cgroup", safe="private"),
        cgroup_parent=_require_each("cgroup_parent"),
        device_cgroup_rules=_require_each("device_cgroup_rules", "device_cgroup_rule"),
        sysctls=_require_names("sysctls", "sysctl", _SAFE_SYSCTLS),
        use_api_socket=_forbid("use_api_socket"),
        credential_spec=_forbid("credential_spec"),
    ),
    model.CredentialSpec: _classify("config file registry"),
    model.ResourceLimits: _classify(
        "cpu_millis memory_bytes pids memory_swap_bytes memory_swappiness cpu_period_us "
        "cpu_quota_us cpuset shm_size_bytes ulimits",
        cpu_shares=_require_if(
            "cpu_shares", "cpu_shares", lambda shares: not 0 <= shares <= _DEFAULT_CPU_SHARES
        ),
        cpu_rt_period_us=_require("cpu_rt_period", "cpu_realtime"),
        cpu_rt_runtime_us=_require("cpu_rt_runtime", "cpu_realtime"),
        oom_kill_disable=_require("oom_kill_disable"),
        oom_score_adj=_require_if("oom_score_adj", "oom_score_adj", lambda score: score < 0),
        blkio=_require("blkio_config"),
        storage_opt=_require_names("storage_opt"),
    ),
    model.BlkioLimits: _classify("weight weight_device read_bps read_iops write_bps write_iops"),
    model.BlkioDeviceRate: _classify("path rate"),
    model.Ulimit: _classify(
        "soft hard",
        name=_require_each("ulimits", "ulimit", "core|cpu|data|fsize|locks|nofile|nproc|rss|stack"),
    ),
    model.ServiceExtensions: _classify(
        "singleton policy tolerations volume_loss session_affinity schedule schedule_timezone "
        "unavailable_max autoscale rebalance ingress overlap missed run canary failover_delay_s "
        "volume_loss_max_s prefer_same_zone on_unhealthy has_swarm_defaults member_set "
        "skips_port_check has_explicit_wait on_restart timeout_s",
        priority=_require_if("x-dray.priority", "priority", lambda priority: priority > 0),
        preempt=_require("x-dray.preempt", "preempt"),
        affinities=_judge_with("x-dray.affinity", values.judge_affinities),
    ),
    model.Affinity: _classify("target key value anti required topology weight"),
    model.Toleration: _classify(
        "value effect", key=_require_each("x-dray.tolerations", "toleration")
    ),
    model.Autoscale: _classify(
        "replicas_min replicas_max cpu_percent_target memory_percent_target connections_target "
        "prometheus queue requests_target"
    ),
    model.PrometheusTarget: _classify(
        "query target",  # the leader sends it, and it can read every project's metrics
        url=_require_each("x-dray.autoscale.prometheus", "prometheus"),
    ),
    model.QueueTarget: _classify("command target"),  # runs in the service's own container
    model.SetOptions: _classify("name is_denied primary_command"),  # likewise
    model.Canary: _classify("steps pause_s error_percent"),
    model.JobRun: _classify("job number due_unix_s stopped is_attached is_standalone"),
    model.IngressRoute: _classify(
        "port scheme certificate strip_path body_bytes_max timeout_s sticky compress grpc "
        "allow forward_auth shared_with unavailable_page",  # nodes escape the page's placeholders
        **dict.fromkeys(("host", "path", "redirect_from", "users", "headers"), _ROUTE),
    ),
    model.ForwardAuth: _classify("service port path headers"),  # see `ownership.auth_services`
}
"""For each class of the model, the rule of each field; None: any value is safe."""


def find_needs(part: object, project: str, path: str = "") -> Iterator[Need]:
    """Yield what a project, or one of its services or top-level entries, needs to be allowed.

    Args:
        path: The Compose path of a service or entry, such as "services.web"; empty for a project.
    """
    kind: type = type(part)
    rules = RULES_BY_CLASS.get(kind, {})
    for name, default in _list_defaults(kind):
        value = getattr(part, name)
        if value == default:
            continue
        if name not in rules:
            yield Need(path or name, f"the unclassified field {kind.__name__}.{name}", False)
            continue
        if rule := rules[name]:
            for text in rule.judge(value, part, project):
                yield Need(f"{path}.{rule.key}", str(text), not isinstance(text, Forbidden))
        for child in value if isinstance(value, tuple) else (value,):
            if isinstance(child, model.BackupPolicy):
                yield from find_needs(child, project, child.compose_path)
            elif isinstance(part, model.BackupPolicy) and isinstance(child, model.Hook):
                yield from find_hook_needs(part, name, child, project)
            elif dataclasses.is_dataclass(child):
                child_path = path or f"{name}.{getattr(child, 'key', getattr(child, 'name', ''))}"
                yield from find_needs(child, project, child_path)


def find_hook_needs(
    policy: model.BackupPolicy, key: str, hook: model.Hook, project: str
) -> Iterator[Need]:
    """Yield what a backup's hook needs: the same as in `post_start`, under its own key."""
    for need in find_needs(hook, project):
        yield dataclasses.replace(need, path=f"{policy.compose_path}.{key}")


@functools.cache
def _list_defaults(kind: type) -> tuple[tuple[str, object], ...]:
    return tuple((field.name, field.default) for field in dataclasses.fields(kind))
