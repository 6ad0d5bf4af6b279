"""Lists the support status of every key of the Compose Specification and of `x-dray`.

There is one row per key. `_keys` creates the rows of several keys that share a status.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.compose.schema.xdray_keys import PROJECT_KEYS, SERVICE_KEYS, KeySpec, Kind
from dray.compose.treatment.kinds import DEFAULT_NAME, Executor, KeySupport, Treatment, ValueSupport
from dray.compose.treatment.network_security import NETWORK_SECURITY_ROWS

__all__ = ["ROWS", "VALUE_ROWS"]

_SERVICE: Final = "services.*."
_WINDOWS: Final = "it is for Windows containers"
_UNMANAGED_CONTAINER: Final = (
    "dray does not manage the other container, and it may be on another node"
)
_EMPTY: Final[tuple[object, ...]] = ({}, [])


def _keys(below: str, names: str, *executors: Executor, reason: str = "") -> list[KeySupport]:
    """Return rows of honoured keys."""
    return [KeySupport(below + name, executors=executors, reason=reason) for name in names.split()]


def _ignored(below: str, names: str, reason: str) -> list[KeySupport]:
    return [
        KeySupport(below + name, Treatment.MEANINGLESS, reason=reason) for name in names.split()
    ]


def _refused(
    below: str, names: str, reason: str, instead: str, *, is_vital: bool = False
) -> list[KeySupport]:
    return [
        KeySupport(below + name, Treatment.REFUSED, (), reason, instead, (), is_vital)
        for name in names.split()
    ]


def _top_level_rows() -> list[KeySupport]:
    return [
        *_ignored("", "version", "the specification no longer has versions"),
        *_keys("", "name include", Executor.LOADER),
        *_keys("include[].", "path env_file project_directory", Executor.LOADER),
        *_keys("", "services services.*", Executor.LOADER),
        *_keys(
            "",
            "jobs jobs.*",
            Executor.LOADER,
            reason="from a draft of the specification: services that run when they are triggered",
        ),
        *_keys(
            "jobs.*.",
            "triggers triggers.schedule",
            Executor.LOADER,
            reason="like `x-dray.schedule`; without it only `dray run` runs the job",
        ),
        KeySupport(
            "jobs.*.triggers.manual",
            Treatment.REFUSED,
            (),
            "everybody who may deploy the project may run it",
            "remove it",
            (True,),
        ),
        *_refused("", "models", "dray does not run models", "run the model as a service"),
        *_refused("models.*.", "name model context_size runtime_flags", "see models", "see models"),
        *_keys("", "networks networks.* volumes volumes.*", Executor.LOADER),
        *_keys("", "configs configs.* secrets secrets.*", Executor.LOADER),
    ]


def _container_rows() -> list[KeySupport]:
    return [
        *_keys(
            _SERVICE,
            "annotations blkio_config cap_add cap_drop cgroup cgroup_parent command cpu_period"
            " cpu_quota cpu_rt_period cpu_rt_runtime cpu_shares cpus cpuset device_cgroup_rules"
            " devices dns dns_opt dns_search domainname entrypoint environment extra_hosts"
            " group_add healthcheck hostname init labels logging mem_limit mem_swappiness"
            " memswap_limit oom_kill_disable oom_score_adj ipc pid pids_limit privileged"
            " pull_policy pull_refresh_after read_only runtime security_opt shm_size stdin_open"
            " stop_grace_period stop_signal storage_opt sysctls tmpfs tty ulimits user userns_mode"
            " uts working_dir",
            Executor.RUNTIME,
        ),
        *_keys(_SERVICE, "image", Executor.RUNTIME, reason="by default what `dray up` builds"),
        *_keys(_SERVICE, "platform", Executor.PLACEMENT, Executor.RUNTIME),
        *_keys(_SERVICE + "blkio_config.", "weight weight_device", Executor.RUNTIME),
        *_keys(_SERVICE + "blkio_config.weight_device[].", "path weight", Executor.RUNTIME),
        *_keys(_SERVICE + "blkio_config.weight_device[].", "Path Weight", Executor.RUNTIME),
        *(
            row
            for name in ("read_bps", "read_iops", "write_bps", "write_iops")
            for row in [
                *_keys(f"{_SERVICE}blkio_config.", f"device_{name}", Executor.RUNTIME),
                *_keys(
                    f"{_SERVICE}blkio_config.device_{name}[].",
                    "path rate Path Rate",  # Docker Compose prints them with a capital
                    Executor.RUNTIME,
                ),
            ]
        ),
        *_keys(_SERVICE + "devices[].", "source target permissions", Executor.RUNTIME),
        *_keys(
            _SERVICE + "healthcheck.",
            "disable interval retries start_interval start_period test timeout",
            Executor.RUNTIME,
        ),
        *_keys(_SERVICE + "logging.", "driver options", Executor.RUNTIME),
        *_keys(_SERVICE + "ulimits.*.", "soft hard", Executor.RUNTIME),
    ]


def _lifecycle_rows() -> list[KeySupport]:
    return [
        *_keys(_SERVICE, "restart post_start pre_stop", Executor.AGENT),
        *_keys(
            _SERVICE,
            "pre_start",
            Executor.JOBS,
            Executor.DEPENDENCIES,
            reason="each command is a job that the service waits for",
        ),
        *_keys(
            _SERVICE + "pre_start[].",
            "command environment image privileged user working_dir",
            Executor.JOBS,
        ),
        KeySupport(
            _SERVICE + "pre_start[].per_replica",
            Treatment.REFUSED,
            (),
            "it runs once for the service, as in Docker Compose",
            "remove it",
            (False,),
        ),
        *(
            row
            for hook in ("post_start", "pre_stop")
            for row in _keys(
                f"{_SERVICE}{hook}[].",
                "command environment privileged user working_dir",
                Executor.AGENT,
            )
        ),
        KeySupport(
            _SERVICE + "isolation",
            Treatment.REFUSED,
            (),
            _WINDOWS,
            "remove it",
            ("default",),
        ),
        *_ignored(_SERVICE, "cpu_count cpu_percent", f"{_WINDOWS}; cpus: is for all"),
        *_refused(_SERVICE, "credential_spec", _WINDOWS, "remove it"),
        *_refused(_SERVICE + "credential_spec.", "config file registry", _WINDOWS, "remove it"),
        *_keys(
            _SERVICE,
            "use_api_socket",
            Executor.VOLUMES,
            reason="mounts `/var/run/docker.sock`, without your logins to registries",
        ),
    ]


def _client_and_loader_rows() -> list[KeySupport]:
    watch = "only `dray watch` and `dray up --watch` read it"
    return [
        *_keys(_SERVICE, "extends profiles label_file", Executor.LOADER),
        *_keys(_SERVICE + "extends.", "service file", Executor.LOADER),
        *_keys(
            _SERVICE,
            "env_file",
            Executor.LOADER,
            reason="`environment` wins",
        ),
        *_keys(_SERVICE + "env_file[].", "path required format", Executor.LOADER),
        *_ignored(_SERVICE, "attach", "`dray up` follows no logs; `dray logs` does"),
        *_ignored(_SERVICE, "develop develop.watch", watch),
        *_ignored(
            _SERVICE + "develop.watch[].",
            "action exec ignore include initial_sync path target",
            watch,
        ),
        *_ignored(
            _SERVICE + "develop.watch[].exec.",
            "command environment privileged user working_dir",
            watch,
        ),
        *_keys(
            _SERVICE, "expose", Executor.NETWORK, reason="in a network, every port is reachable"
        ),
        *_keys(_SERVICE, "build", Executor.CLIENT_BUILD),
        *_keys(
            _SERVICE + "build.",
            "additional_contexts args cache_from cache_to context dockerfile dockerfile_inline"
            " entitlements extra_hosts isolation labels network no_cache no_cache_filter platforms"
            " privileged provenance pull sbom secrets shm_size ssh tags target ulimits",
            Executor.CLIENT_BUILD,
        ),
        *_keys(_SERVICE + "build.secrets[].", "source target", Executor.CLIENT_BUILD),
        *_ignored(
            _SERVICE + "build.secrets[].",
            "uid gid mode",
            "the Dockerfile's own mount says who may read it",
        ),
        *_keys(_SERVICE + "build.ulimits.*.", "soft hard", Executor.CLIENT_BUILD),
        *_refused(_SERVICE, "models", "dray does not run models", "run the model as a service"),
        *_refused(_SERVICE + "models.*.", "endpoint_var model_var", "see models", "see models"),
        *_refused(
            _SERVICE,
            "provider",
            "dray calls no provider plugins",
            "make the service an image, or name what it provides with environment:",
            is_vital=True,
        ),
        *_refused(
            _SERVICE + "provider.", "type options", "see provider", "see provider", is_vital=True
        ),
    ]


def _deploy_rows() -> list[KeySupport]:
    deploy = _SERVICE + "deploy."
    update = "delay failure_action max_failure_ratio monitor parallelism"
    order = "`start-first` with a port in `mode: host` is `stop-first`"
    devices = "capabilities count driver options"
    reason = "as many GPUs as it names; dray chooses which"
    resources = deploy + "resources."
    generic = resources + "reservations.generic_resources"
    return [
        *_keys(_SERVICE, "deploy", Executor.RECONCILE),
        *_keys(_SERVICE, "scale", Executor.RECONCILE, reason="older form of deploy.replicas"),
        *_keys(deploy, "mode replicas", Executor.RECONCILE),
        *_keys(deploy, "labels", Executor.STORE),
        KeySupport(deploy + "endpoint_mode", executors=(Executor.ROUTING,)),
        *(
            row
            for name in ("update_config", "rollback_config")
            for row in [
                KeySupport(deploy + name, executors=(Executor.ROLLOUT,), neutral=_EMPTY),
                *_keys(f"{deploy}{name}.", update, Executor.ROLLOUT),
                *_keys(f"{deploy}{name}.", "order", Executor.ROLLOUT, reason=order),
            ]
        ),
        KeySupport(deploy + "restart_policy", executors=(Executor.AGENT,), neutral=_EMPTY),
        *_keys(deploy + "restart_policy.", "condition delay max_attempts window", Executor.AGENT),
        *_keys(deploy, "placement", Executor.PLACEMENT),
        *_keys(
            deploy + "placement.",
            "constraints",
            Executor.PLACEMENT,
            reason="as in Docker Swarm: `node.role`, `node.labels.NAME`, `node.ip` …",
        ),
        *_keys(
            deploy + "placement.",
            "preferences preferences[].spread max_replicas_per_node",
            Executor.PLACEMENT,
        ),
        *_keys(deploy, "resources", Executor.PLACEMENT),
        *_keys(resources, "limits", Executor.RUNTIME),
        *_keys(resources + "limits.", "cpus memory pids", Executor.RUNTIME),
        *_keys(resources, "reservations", Executor.PLACEMENT),
        *_keys(resources + "reservations.", "cpus memory", Executor.PLACEMENT),
        *_keys(_SERVICE, "mem_reservation", Executor.PLACEMENT),
        *_keys("", generic, Executor.PLACEMENT_DEVICES),
        *_keys(generic, "[].discrete_resource_spec", Executor.PLACEMENT_DEVICES),
        *_keys(generic + "[].discrete_resource_spec.", "kind value", Executor.PLACEMENT_DEVICES),
        *_keys(resources + "reservations.", "devices", Executor.PLACEMENT_DEVICES),
        *_keys(resources + "reservations.devices[].", devices, Executor.PLACEMENT_DEVICES),
        *_keys(_SERVICE, "gpus", Executor.PLACEMENT_DEVICES),
        *_keys(_SERVICE + "gpus[].", devices, Executor.PLACEMENT_DEVICES),
        *(
            row
            for holder in (resources + "reservations.devices[].", _SERVICE + "gpus[].")
            for row in _keys(holder, "device_ids", Executor.PLACEMENT_DEVICES, reason=reason)
        ),
        *_keys(_SERVICE, "depends_on", Executor.DEPENDENCIES),
        *_keys(_SERVICE + "depends_on.*.", "condition", Executor.DEPENDENCIES),
        KeySupport(
            _SERVICE + "depends_on.*.required",
            executors=(Executor.DEPENDENCY_OPTIONS,),
            neutral=(True,),
        ),
        KeySupport(
            _SERVICE + "depends_on.*.restart",
            executors=(Executor.DEPENDENCY_OPTIONS,),
            neutral=(False,),
        ),
    ]


_ONE_INTERFACE: Final = "a container has one interface, on dray's network"
_OWN_NETWORK: Final = "every network is dray's own"
_SUBNETS: Final = "addresses are of the cluster's range, but for `ipv4_address`"
_IPV4: Final = "networks have IPv4 only"


def _network_rows() -> list[KeySupport]:
    one = _SERVICE + "networks.*."
    return [
        *_keys(_SERVICE, "networks", Executor.LOADER),
        KeySupport(
            _SERVICE + "networks.*",
            executors=(Executor.NETWORK,),
            reason="every service is on `default` without asking for it",
        ),
        # What every service has without a word in the file.
        KeySupport(
            _SERVICE + "networks.default", executors=(Executor.NETWORK,), neutral=(None, {})
        ),
        *_keys(one, "aliases", Executor.DISCOVERY),
        *_ignored(one, "driver_opts", _OWN_NETWORK),
        *_ignored(one, "gw_priority priority", _ONE_INTERFACE),
        *_keys(
            one,
            "ipv4_address",
            Executor.ROUTING,
            reason="reaches the container, whose own interface has another address",
        ),
        *_ignored(one, "ipv6_address", _IPV4),
        *_ignored(one, "interface_name link_local_ips", _ONE_INTERFACE),
        *_keys(one, "mac_address", Executor.NETWORK),
        *_keys(
            _SERVICE,
            "container_name",
            Executor.DISCOVERY,
            reason="a further name of the service in DNS",
        ),
        *_keys(_SERVICE, "links", Executor.DISCOVERY),
        *_keys(_SERVICE, "mac_address network_mode", Executor.NETWORK),
        *_keys(_SERVICE, "ports", Executor.LOADER),
        *_keys(_SERVICE, "ports[]", Executor.ROUTING),
        *_keys(
            _SERVICE + "ports[].",
            "target published protocol mode host_ip name",
            Executor.ROUTING,
        ),
        *_keys(_SERVICE + "ports[].", "app_protocol", Executor.STORE, reason="shown only"),
        *_refused(
            _SERVICE,
            "external_links",
            "a container that dray does not run has no name in the cluster",
            "share an external network with its service",
        ),
        *(
            row
            for kind in ("networks", "volumes", "configs", "secrets")
            for row in _keys(f"{kind}.*.", "external.name", Executor.LOADER, reason="older form")
        ),
        *_network_definitions(),
    ]


def _network_definitions() -> list[KeySupport]:
    net = "networks.*."
    return [
        KeySupport(net + "name", executors=(Executor.NETWORK,), neutral=(DEFAULT_NAME,)),
        *_keys(net, "labels", Executor.STORE),
        *_ignored(net, "driver_opts", _OWN_NETWORK),
        *_ignored(net, "attachable", "only containers that dray runs are on its networks"),
        *(
            KeySupport(net + name, executors=(Executor.NETWORK,), neutral=(False,))
            for name in ("external", "internal")
        ),
        KeySupport(
            net + "driver",
            Treatment.MEANINGLESS,
            (),
            _OWN_NETWORK,
            neutral=("", "default", "bridge", "overlay"),  # what dray's networks do
        ),
        KeySupport(net + "enable_ipv4", Treatment.MEANINGLESS, (), _IPV4, neutral=(True,)),
        KeySupport(net + "enable_ipv6", Treatment.MEANINGLESS, (), _IPV4, neutral=(False,)),
        KeySupport(net + "ipam", Treatment.MEANINGLESS, (), _SUBNETS, neutral=_EMPTY),
        *_ignored(net + "ipam.", "driver options", _OWN_NETWORK),
        *_ignored(net + "ipam.", "config", _SUBNETS),
        *_ignored(
            net + "ipam.config[].",
            "subnet gateway",
            _SUBNETS,
        ),
        *_ignored(net + "ipam.config[].", "ip_range aux_addresses", _OWN_NETWORK),
    ]


def _mount_rows() -> list[KeySupport]:
    mount = _SERVICE + "volumes[]."
    return [
        *_keys(_SERVICE, "volumes", Executor.LOADER),
        *_keys(_SERVICE, "volumes[]", Executor.VOLUMES),
        *_keys(mount, "type source target read_only", Executor.VOLUMES),
        *_ignored(mount, "consistency", "Docker on Linux has one consistency"),
        *_keys(mount, "bind volume", Executor.VOLUMES),
        *_keys(mount, "tmpfs image", Executor.RUNTIME),
        *_keys(mount + "bind.", "create_host_path propagation recursive selinux", Executor.VOLUMES),
        *_keys(mount + "volume.", "labels nocopy subpath", Executor.VOLUMES),
        *_keys(mount + "tmpfs.", "mode size", Executor.RUNTIME),
        *_keys(mount + "image.", "subpath", Executor.RUNTIME),
        *_keys(
            _SERVICE,
            "volumes_from",
            Executor.VOLUMES,
            reason="what the other service mounts from the node and from named volumes",
        ),
        KeySupport("volumes.*.name", executors=(Executor.VOLUMES,), neutral=(DEFAULT_NAME,)),
        KeySupport("volumes.*.driver", executors=(Executor.VOLUMES,), neutral=("", "local")),
        *_keys("volumes.*.", "external driver_opts labels", Executor.VOLUMES),
        *_keys(_SERVICE, "configs secrets", Executor.FILES),
        *(
            row
            for kind in ("configs", "secrets")
            for row in _keys(f"{_SERVICE}{kind}[].", "source target uid gid mode", Executor.FILES)
        ),
        KeySupport("configs.*.name", executors=(Executor.FILES,), neutral=(DEFAULT_NAME,)),
        *_keys("configs.*.", "content environment file", Executor.LOADER),
        *_keys("configs.*.", "external", Executor.FILES),
        *_keys("configs.*.", "labels", Executor.STORE),
        *_keys("configs.*.", "template_driver", Executor.TEMPLATES),
        KeySupport("secrets.*.name", executors=(Executor.FILES,), neutral=(DEFAULT_NAME,)),
        *_keys("secrets.*.", "content environment file", Executor.LOADER),
        *_keys("secrets.*.", "external", Executor.FILES),
        *_keys("secrets.*.", "labels", Executor.STORE),
        *_keys("secrets.*.", "template_driver", Executor.TEMPLATES),
        *_refused(
            "secrets.*.",
            "driver driver_opts",
            "dray calls no secret drivers",
            "put the secret into a file or a variable",
        ),
    ]


def _x_dray_rows(
    below: str, words: Iterable[KeySpec], around: Executor | None = None
) -> list[KeySupport]:
    """Return one row per `x-dray` key, including nested keys."""
    rows: list[KeySupport] = []
    for word in words:
        executor = word.executor or around
        assert executor is not None, word.name
        path = f"{below}.{word.name}"
        neutral: tuple[object, ...] = ()
        if word.kind is Kind.FLAG:
            neutral = (False,)
        elif word.kind is Kind.CHOICE:
            neutral = word.choices[:1]  # the first one is the default
        elif word.low < 0:
            neutral = (0,)
        rows.append(KeySupport(path, executors=(executor,), reason=word.means, neutral=neutral))
        rows += _x_dray_rows(f"{path}[]" if word.kind is Kind.RULES else path, word.words, executor)
    return rows


ROWS: Final[tuple[KeySupport, ...]] = (
    *_top_level_rows(),
    *_container_rows(),
    *_lifecycle_rows(),
    *_client_and_loader_rows(),
    *_deploy_rows(),
    *_network_rows(),
    *_mount_rows(),
    KeySupport("x-dray", executors=(Executor.LOADER,), reason="what dray adds to Compose"),
    *_x_dray_rows("x-dray", PROJECT_KEYS),
    KeySupport(_SERVICE + "x-dray", executors=(Executor.LOADER,), reason="what dray adds"),
    *_x_dray_rows(_SERVICE + "x-dray", SERVICE_KEYS),
    KeySupport(
        _SERVICE + "x-ports",
        executors=(Executor.INGRESS,),
        reason="Uncloud's form of x-dray.ingress; with @host, of ports in mode host",
    ),
)
"""Every key, in the order of the document."""


def _supported_values(path: str, values: str, *executors: Executor, key: str = "") -> ValueSupport:
    return ValueSupport(path, tuple(values.split()), KeySupport(path, executors=executors), key)


def _refused_values(
    path: str, values: str, reason: str, instead: str, *, key: str = "", is_vital: bool = False
) -> ValueSupport:
    row = KeySupport(path, Treatment.REFUSED, (), reason, instead, (), is_vital)
    return ValueSupport(path, tuple(values.split()), row, key)


_ONE_GPU: Final = "without a number, a container gets one GPU"

VALUE_ROWS: Final[tuple[ValueSupport, ...]] = (
    _supported_values(_SERVICE + "deploy.mode", "global", Executor.RECONCILE_GLOBAL),
    _supported_values(_SERVICE + "deploy.mode", "replicated-job global-job", Executor.JOBS),
    _supported_values(_SERVICE + "deploy.endpoint_mode", "dnsrr", Executor.DISCOVERY),
    _supported_values(
        _SERVICE + "ports[]", "host", Executor.PLACEMENT_PORTS, Executor.ROUTING, key="mode"
    ),
    _supported_values(_SERVICE + "pull_policy", "build", Executor.CLIENT_BUILD),
    _refused_values(
        "networks.*.driver",
        "macvlan ipvlan host",
        "containers have no address in the network of their node",
        "remove it, and publish ports or write network_mode: host",
    ),
    _supported_values(_SERVICE + "network_mode", "host none", Executor.RUNTIME),
    _supported_values(
        _SERVICE + "network_mode", "service:*", Executor.PLACEMENT_AFFINITY, Executor.NETWORK
    ),
    _refused_values(
        _SERVICE + "network_mode",
        "container:*",
        _UNMANAGED_CONTAINER,
        "name a service of the file, or use a network",
        is_vital=True,
    ),
    ValueSupport(
        _SERVICE + "network_mode",
        ("*",),
        KeySupport(
            _SERVICE + "network_mode",
            executors=(Executor.NETWORK,),
            reason="the network of that name, as an external one under `networks:`",
        ),
    ),
    *(
        _supported_values(
            _SERVICE + key, "service:*", Executor.PLACEMENT_AFFINITY, Executor.RUNTIME
        )
        for key in ("ipc", "pid")
    ),
    *(
        _refused_values(
            _SERVICE + key,
            "container:*",
            _UNMANAGED_CONTAINER,
            f"name a service of the file, or remove {key}",
        )
        for key in ("ipc", "pid")
    ),
    _supported_values(_SERVICE + "volumes[]", "tmpfs image", Executor.RUNTIME, key="type"),
    _refused_values(_SERVICE + "volumes[]", "npipe", _WINDOWS, "use a bind mount", key="type"),
    _refused_values(
        _SERVICE + "volumes[]",
        "cluster",
        "dray has no CSI volumes",
        "use a volume with a driver",
        key="type",
    ),
    *(
        ValueSupport(
            path, ("-1", "all"), KeySupport(path, Treatment.MEANINGLESS, (), _ONE_GPU), "count"
        )
        for path in (_SERVICE + "gpus[]", _SERVICE + "deploy.resources.reservations.devices[]")
    ),
    *NETWORK_SECURITY_ROWS,
)
"""Values that need another executor than their key, or are rejected; the first match wins."""
