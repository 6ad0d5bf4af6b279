"""Lists the support status of every key of the Compose Specification and of `x-dray`.

There is one row per key. `_keys` creates the rows of several keys that share a status.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from dray.compose.schema.xdray_keys import PROJECT_KEYS, SERVICE_KEYS, KeySpec, Kind
from dray.compose.treatment.kinds import KeySupport, Treatment, ValueSupport
from dray.compose.treatment.network_security import NETWORK_SECURITY_ROWS

__all__ = ["ROWS", "VALUE_ROWS"]

_SERVICE: Final = "services.*."
_WINDOWS: Final = "it is for Windows containers"
_UNMANAGED_CONTAINER: Final = (
    "dray does not manage the other container, and it may be on another node"
)
_EMPTY: Final[tuple[object, ...]] = ({}, [])


def _keys(below: str, names: str, *, reason: str = "") -> list[KeySupport]:
    """Return rows of honoured keys."""
    return [KeySupport(below + name, reason=reason) for name in names.split()]


def _ignored(below: str, names: str, reason: str) -> list[KeySupport]:
    return [
        KeySupport(below + name, Treatment.MEANINGLESS, reason=reason) for name in names.split()
    ]


def _refused(
    below: str, names: str, reason: str, instead: str, *, is_vital: bool = False
) -> list[KeySupport]:
    return [
        KeySupport(below + name, Treatment.REFUSED, reason, instead, (), is_vital)
        for name in names.split()
    ]


def _top_level_rows() -> list[KeySupport]:
    return [
        *_ignored("", "version", "the specification no longer has versions"),
        *_keys("", "name include"),
        *_keys("include[].", "path env_file project_directory"),
        *_keys("", "services services.*"),
        *_keys(
            "",
            "jobs jobs.*",
            reason="from a draft of the specification: services that run when they are triggered",
        ),
        *_keys(
            "jobs.*.",
            "triggers triggers.schedule",
            reason="like `x-dray.schedule`; without it only `dray run` runs the job",
        ),
        KeySupport(
            "jobs.*.triggers.manual",
            Treatment.REFUSED,
            "everybody who may deploy the project may run it",
            "remove it",
            (True,),
        ),
        *_refused("", "models", "dray does not run models", "run the model as a service"),
        *_refused("models.*.", "name model context_size runtime_flags", "see models", "see models"),
        *_keys("", "networks networks.* volumes volumes.*"),
        *_keys("", "configs configs.* secrets secrets.*"),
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
        ),
        *_keys(_SERVICE, "image", reason="by default what `dray up` builds"),
        *_keys(_SERVICE, "platform"),
        *_keys(_SERVICE + "blkio_config.", "weight weight_device"),
        *_keys(_SERVICE + "blkio_config.weight_device[].", "path weight"),
        *_keys(_SERVICE + "blkio_config.weight_device[].", "Path Weight"),
        *(
            row
            for name in ("read_bps", "read_iops", "write_bps", "write_iops")
            for row in [
                *_keys(f"{_SERVICE}blkio_config.", f"device_{name}"),
                *_keys(
                    f"{_SERVICE}blkio_config.device_{name}[].",
                    "path rate Path Rate",  # Docker Compose prints them with a capital
                ),
            ]
        ),
        *_keys(_SERVICE + "devices[].", "source target permissions"),
        *_keys(
            _SERVICE + "healthcheck.",
            "disable interval retries start_interval start_period test timeout",
        ),
        *_keys(_SERVICE + "logging.", "driver options"),
        *_keys(_SERVICE + "ulimits.*.", "soft hard"),
    ]


def _lifecycle_rows() -> list[KeySupport]:
    return [
        *_keys(_SERVICE, "restart post_start pre_stop"),
        *_keys(_SERVICE, "pre_start", reason="each command is a job that the service waits for"),
        *_keys(_SERVICE + "pre_start[].", "command environment image privileged user working_dir"),
        KeySupport(
            _SERVICE + "pre_start[].per_replica",
            Treatment.REFUSED,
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
            )
        ),
        KeySupport(_SERVICE + "isolation", Treatment.REFUSED, _WINDOWS, "remove it", ("default",)),
        *_ignored(_SERVICE, "cpu_count cpu_percent", f"{_WINDOWS}; cpus: is for all"),
        *_refused(_SERVICE, "credential_spec", _WINDOWS, "remove it"),
        *_refused(_SERVICE + "credential_spec.", "config file registry", _WINDOWS, "remove it"),
        *_keys(
            _SERVICE,
            "use_api_socket",
            reason="mounts `/var/run/docker.sock`, without your logins to registries",
        ),
    ]


def _client_and_loader_rows() -> list[KeySupport]:
    watch = "only `dray watch` and `dray up --watch` read it"
    return [
        *_keys(_SERVICE, "extends profiles label_file"),
        *_keys(_SERVICE + "extends.", "service file"),
        *_keys(_SERVICE, "env_file", reason="`environment` wins"),
        *_keys(_SERVICE + "env_file[].", "path required format"),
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
        *_keys(_SERVICE, "expose", reason="in a network, every port is reachable"),
        *_keys(_SERVICE, "build"),
        *_keys(
            _SERVICE + "build.",
            "additional_contexts args cache_from cache_to context dockerfile dockerfile_inline"
            " entitlements extra_hosts isolation labels network no_cache no_cache_filter platforms"
            " privileged provenance pull sbom secrets shm_size ssh tags target ulimits",
        ),
        *_keys(_SERVICE + "build.secrets[].", "source target"),
        *_ignored(
            _SERVICE + "build.secrets[].",
            "uid gid mode",
            "the Dockerfile's own mount says who may read it",
        ),
        *_keys(_SERVICE + "build.ulimits.*.", "soft hard"),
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
        *_keys(_SERVICE, "deploy"),
        *_keys(_SERVICE, "scale", reason="older form of deploy.replicas"),
        *_keys(deploy, "mode replicas"),
        *_keys(deploy, "labels"),
        KeySupport(deploy + "endpoint_mode"),
        *(
            row
            for name in ("update_config", "rollback_config")
            for row in [
                KeySupport(deploy + name),
                *_keys(f"{deploy}{name}.", update),
                *_keys(f"{deploy}{name}.", "order", reason=order),
            ]
        ),
        KeySupport(deploy + "restart_policy"),
        *_keys(deploy + "restart_policy.", "condition delay max_attempts window"),
        *_keys(deploy, "placement"),
        *_keys(
            deploy + "placement.",
            "constraints",
            reason="as in Docker Swarm: `node.role`, `node.labels.NAME`, `node.ip` …",
        ),
        *_keys(deploy + "placement.", "preferences preferences[].spread max_replicas_per_node"),
        *_keys(deploy, "resources"),
        *_keys(resources, "limits"),
        *_keys(resources + "limits.", "cpus memory pids"),
        *_keys(resources, "reservations"),
        *_keys(resources + "reservations.", "cpus memory"),
        *_keys(_SERVICE, "mem_reservation"),
        *_keys("", generic),
        *_keys(generic, "[].discrete_resource_spec"),
        *_keys(generic + "[].discrete_resource_spec.", "kind value"),
        *_keys(resources + "reservations.", "devices"),
        *_keys(resources + "reservations.devices[].", devices),
        *_keys(_SERVICE, "gpus"),
        *_keys(_SERVICE + "gpus[].", devices),
        *(
            row
            for holder in (resources + "reservations.devices[].", _SERVICE + "gpus[].")
            for row in _keys(holder, "device_ids", reason=reason)
        ),
        *_keys(_SERVICE, "depends_on"),
        *_keys(_SERVICE + "depends_on.*.", "condition"),
        KeySupport(_SERVICE + "depends_on.*.required"),
        KeySupport(_SERVICE + "depends_on.*.restart"),
    ]


_ONE_INTERFACE: Final = "a container has one interface, on dray's network"
_OWN_NETWORK: Final = "every network is dray's own"
_SUBNETS: Final = "addresses are of the cluster's range, but for `ipv4_address`"
_IPV4: Final = "networks have IPv4 only"


def _network_rows() -> list[KeySupport]:
    one = _SERVICE + "networks.*."
    return [
        *_keys(_SERVICE, "networks"),
        KeySupport(
            _SERVICE + "networks.*", reason="every service is on `default` without asking for it"
        ),
        # What every service has without a word in the file.
        KeySupport(_SERVICE + "networks.default"),
        *_keys(one, "aliases"),
        *_ignored(one, "driver_opts", _OWN_NETWORK),
        *_ignored(one, "gw_priority priority", _ONE_INTERFACE),
        *_keys(
            one,
            "ipv4_address",
            reason="reaches the container, whose own interface has another address",
        ),
        *_ignored(one, "ipv6_address", _IPV4),
        *_ignored(one, "interface_name link_local_ips", _ONE_INTERFACE),
        *_keys(one, "mac_address"),
        *_keys(_SERVICE, "container_name", reason="a further name of the service in DNS"),
        *_keys(_SERVICE, "links"),
        *_keys(_SERVICE, "mac_address network_mode"),
        *_keys(_SERVICE, "ports"),
        *_keys(_SERVICE, "ports[]"),
        *_keys(_SERVICE + "ports[].", "target published protocol mode host_ip name"),
        *_keys(_SERVICE + "ports[].", "app_protocol", reason="shown only"),
        *_refused(
            _SERVICE,
            "external_links",
            "a container that dray does not run has no name in the cluster",
            "share an external network with its service",
        ),
        *(
            row
            for kind in ("networks", "volumes", "configs", "secrets")
            for row in _keys(f"{kind}.*.", "external.name", reason="older form")
        ),
        *_network_definitions(),
    ]


def _network_definitions() -> list[KeySupport]:
    net = "networks.*."
    return [
        KeySupport(net + "name"),
        *_keys(net, "labels"),
        *_ignored(net, "driver_opts", _OWN_NETWORK),
        *_ignored(net, "attachable", "only containers that dray runs are on its networks"),
        *(KeySupport(net + name) for name in ("external", "internal")),
        KeySupport(
            net + "driver",
            Treatment.MEANINGLESS,
            _OWN_NETWORK,
            neutral=("", "default", "bridge", "overlay"),  # what dray's networks do
        ),
        KeySupport(net + "enable_ipv4", Treatment.MEANINGLESS, _IPV4, neutral=(True,)),
        KeySupport(net + "enable_ipv6", Treatment.MEANINGLESS, _IPV4, neutral=(False,)),
        KeySupport(net + "ipam", Treatment.MEANINGLESS, _SUBNETS, neutral=_EMPTY),
        *_ignored(net + "ipam.", "driver options", _OWN_NETWORK),
        *_ignored(net + "ipam.", "config", _SUBNETS),
        *_ignored(net + "ipam.config[].", "subnet gateway", _SUBNETS),
        *_ignored(net + "ipam.config[].", "ip_range aux_addresses", _OWN_NETWORK),
    ]


def _mount_rows() -> list[KeySupport]:
    mount = _SERVICE + "volumes[]."
    return [
        *_keys(_SERVICE, "volumes"),
        *_keys(_SERVICE, "volumes[]"),
        *_keys(mount, "type source target read_only"),
        *_ignored(mount, "consistency", "Docker on Linux has one consistency"),
        *_keys(mount, "bind volume"),
        *_keys(mount, "tmpfs image"),
        *_keys(mount + "bind.", "create_host_path propagation recursive selinux"),
        *_keys(mount + "volume.", "labels nocopy subpath"),
        *_keys(mount + "tmpfs.", "mode size"),
        *_keys(mount + "image.", "subpath"),
        *_keys(
            _SERVICE,
            "volumes_from",
            reason="what the other service mounts from the node and from named volumes",
        ),
        KeySupport("volumes.*.name"),
        KeySupport("volumes.*.driver"),
        *_keys("volumes.*.", "external driver_opts labels"),
        *_keys(_SERVICE, "configs secrets"),
        *(
            row
            for kind in ("configs", "secrets")
            for row in _keys(f"{_SERVICE}{kind}[].", "source target uid gid mode")
        ),
        KeySupport("configs.*.name"),
        *_keys("configs.*.", "content environment file"),
        *_keys("configs.*.", "external"),
        *_keys("configs.*.", "labels"),
        *_keys("configs.*.", "template_driver"),
        KeySupport("secrets.*.name"),
        *_keys("secrets.*.", "content environment file"),
        *_keys("secrets.*.", "external"),
        *_keys("secrets.*.", "labels"),
        *_keys("secrets.*.", "template_driver"),
        *_refused(
            "secrets.*.",
            "driver driver_opts",
            "dray calls no secret drivers",
            "put the secret into a file or a variable",
        ),
    ]


def _x_dray_rows(below: str, words: Iterable[KeySpec]) -> list[KeySupport]:
    """Return one row per `x-dray` key, including nested keys."""
    rows: list[KeySupport] = []
    for word in words:
        path = f"{below}.{word.name}"
        rows.append(KeySupport(path, reason=word.means))
        rows += _x_dray_rows(f"{path}[]" if word.kind is Kind.RULES else path, word.words)
    return rows


ROWS: Final[tuple[KeySupport, ...]] = (
    *_top_level_rows(),
    *_container_rows(),
    *_lifecycle_rows(),
    *_client_and_loader_rows(),
    *_deploy_rows(),
    *_network_rows(),
    *_mount_rows(),
    KeySupport("x-dray", reason="what dray adds to Compose"),
    *_x_dray_rows("x-dray", PROJECT_KEYS),
    KeySupport(_SERVICE + "x-dray", reason="what dray adds"),
    *_x_dray_rows(_SERVICE + "x-dray", SERVICE_KEYS),
    KeySupport(
        _SERVICE + "x-ports",
        reason="Uncloud's form of x-dray.ingress; with @host, of ports in mode host",
    ),
)
"""Every key, in the order of the document."""


def _supported_values(path: str, values: str, *, key: str = "") -> ValueSupport:
    return ValueSupport(path, tuple(values.split()), KeySupport(path), key)


def _refused_values(
    path: str, values: str, reason: str, instead: str, *, key: str = "", is_vital: bool = False
) -> ValueSupport:
    row = KeySupport(path, Treatment.REFUSED, reason, instead, (), is_vital)
    return ValueSupport(path, tuple(values.split()), row, key)


_ONE_GPU: Final = "without a number, a container gets one GPU"

VALUE_ROWS: Final[tuple[ValueSupport, ...]] = (
    _supported_values(_SERVICE + "deploy.mode", "global"),
    _supported_values(_SERVICE + "deploy.mode", "replicated-job global-job"),
    _supported_values(_SERVICE + "deploy.endpoint_mode", "dnsrr"),
    _supported_values(_SERVICE + "ports[]", "host", key="mode"),
    _supported_values(_SERVICE + "pull_policy", "build"),
    _refused_values(
        "networks.*.driver",
        "macvlan ipvlan host",
        "containers have no address in the network of their node",
        "remove it, and publish ports or write network_mode: host",
    ),
    _supported_values(_SERVICE + "network_mode", "host none"),
    _supported_values(_SERVICE + "network_mode", "service:*"),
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
            reason="the network of that name, as an external one under `networks:`",
        ),
    ),
    *(_supported_values(_SERVICE + key, "service:*") for key in ("ipc", "pid")),
    *(
        _refused_values(
            _SERVICE + key,
            "container:*",
            _UNMANAGED_CONTAINER,
            f"name a service of the file, or remove {key}",
        )
        for key in ("ipc", "pid")
    ),
    _supported_values(_SERVICE + "volumes[]", "tmpfs image", key="type"),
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
            path, ("-1", "all"), KeySupport(path, Treatment.MEANINGLESS, _ONE_GPU), "count"
        )
        for path in (_SERVICE + "gpus[]", _SERVICE + "deploy.resources.reservations.devices[]")
    ),
    *NETWORK_SECURITY_ROWS,
)
"""Values that are treated or documented apart from their key; the first match wins."""
