"""Translates a container request into the body of Docker's `POST /containers/create`.

`build_create_body` maps a `ContainerRequest` to the body of `POST /containers/create`. Each field
of the spec is mapped, applied by another part of the node, or refused. Docker ignores fields that
it does not know, so values that the engine's API version does not support are refused here.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final, TypeAlias, assert_never

from dray.cluster.simple_keys import SIMPLE_KEYS
from dray.model import (
    BindOptions,
    BlkioDeviceRate,
    ContainerSpec,
    EnvVar,
    Healthcheck,
    HealthcheckKind,
    Mount,
    MountKind,
    ResourceLimits,
    Security,
    SlotKey,
    StringMap,
)
from dray.names import ClusterId, TaskId
from dray.node.runtime.interface import (
    HIDDEN_VOLUME_PREFIX,
    ContainerIdentity,
    ContainerNetwork,
    ContainerRequest,
    RefusalKind,
    Refused,
    is_plain_anonymous_volume,
)

ApiVersion: TypeAlias = tuple[int, int]

API_VERSION_MIN: Final[ApiVersion] = (1, 41)  # Docker 20.10; what every mapping may rely on
# The first API version with each feature, from the Engine API's version history; older engines
# ignore the fields.
CREATE_MOUNTPOINT_API_MIN: Final[ApiVersion] = (1, 42)
ANNOTATIONS_API_MIN: Final[ApiVersion] = (1, 43)
# Start interval, recursive read-only, a MAC address per network, CDI.
API_VERSION_1_44: Final[ApiVersion] = (1, 44)
VOLUME_SUBPATH_API_MIN: Final[ApiVersion] = (1, 45)
IMAGE_MOUNT_API_MIN: Final[ApiVersion] = (1, 48)
UMASK_API_MIN: Final[ApiVersion] = (1, 56)

LABEL_CLUSTER_ID: Final = "dray.cluster-id"
LABEL_TASK_ID: Final = "dray.task-id"
LABEL_ATTEMPT: Final = "dray.attempt"
LABEL_PROJECT: Final = "dray.project"
LABEL_SERVICE: Final = "dray.service"
LABEL_SLOT: Final = "dray.slot"
LABEL_TASK_VOLUMES: Final = "dray.task-volumes"
IDENTITY_LABELS: Final = frozenset(
    {LABEL_CLUSTER_ID, LABEL_TASK_ID, LABEL_ATTEMPT, LABEL_PROJECT, LABEL_SERVICE, LABEL_SLOT}
)

SYSTEM_PATHS_UNCONFINED: Final = "systempaths=unconfined"
RESOLV_CONF: Final = "/etc/resolv.conf"
_BIND_RECURSIVE_MODES: Final = frozenset({"", "enabled", "disabled", "writable", "readonly"})

Json: TypeAlias = "bool | int | float | str | Sequence[Json] | Mapping[str, Json] | None"
JsonObject: TypeAlias = dict[str, Json]


_MEMORY_BYTES_MIN: Final = 6 * 2**20
_NS_PER_S: Final = 1_000_000_000
_NANO_CPUS_PER_MILLI: Final = 1_000_000


@dataclass(frozen=True, slots=True)
class CreateBody:
    """The JSON body, and the platform for the query string (empty: none)."""

    body: Mapping[str, Json]
    platform: str = ""


def build_create_body(
    request: ContainerRequest,
    *,
    api: ApiVersion = API_VERSION_MIN,
    image_entrypoint: Sequence[str] = (),
    cpus: int = 0,
    default_pids: int = 0,
) -> CreateBody | Refused:
    """Return the body of the create call, or why this engine does not support the request.

    Args:
        api: Version of the Engine API, >= `API_VERSION_MIN`.
        image_entrypoint: The image's own; needed only if `needs_image_entrypoint(request.spec)`.
        cpus: CPUs of the host; 0: not known.
        default_pids: Limit of processes for a container that sets none; 0: none.
    """
    unsupported = tuple(list_unsupported_settings(request, api))
    if unsupported:
        return Refused(RefusalKind.INVALID, f"{request.name}: {'; '.join(unsupported)}"[:500])
    spec = request.spec
    body = _build_container_config(request, image_entrypoint)
    host = _build_host_config(request, api)
    _add_simple_keys(body, host, spec)
    if cpus and spec.limits.cpu_millis is not None and spec.limits.cpu_millis > cpus * 1_000:
        del host["NanoCpus"]  # more than all CPUs: no limit, and the engine would refuse it
    if default_pids and not spec.limits.pids:
        host["PidsLimit"] = default_pids
    if request.default_oom_score and spec.limits.oom_score_adj is None:
        host["OomScoreAdj"] = request.default_oom_score
    reserved_bytes = request.reserved_memory_bytes
    if _MEMORY_BYTES_MIN <= reserved_bytes <= (spec.limits.memory_bytes or reserved_bytes):
        host["MemoryReservation"] = reserved_bytes  # the engine refuses other values
    _add_network(body, host, request.network, api)
    if request.network.nameserver:  # for configurations such as nginx's `resolver 127.0.0.11`
        host["Dns"] = [request.network.nameserver, *spec.dns]
        # Any option hides the host's `ndots`, with which Docker forwards no name without a dot.
        host["DnsOptions"] = ["edns0"]
    if request.volumes_from:
        host["VolumesFrom"] = [request.volumes_from]
    body["HostConfig"] = host
    return CreateBody(body, spec.image.platform)


def needs_image_entrypoint(spec: ContainerSpec) -> bool:
    """Return whether the spec clears the image's command and keeps its entry point.

    Docker uses the image's command if an empty one is given, unless an entry point is given too. So
    the image's entry point has to be repeated.
    """
    return spec.command == () and spec.entrypoint is None


def list_required_volumes(spec: ContainerSpec) -> tuple[str, ...]:
    """Return the named volumes that must exist: Docker would silently create empty ones."""
    return tuple(
        dict.fromkeys(
            mount.source for mount in spec.mounts if mount.kind is MountKind.VOLUME and mount.source
        )
    )


def build_identity_labels(identity: ContainerIdentity) -> dict[str, str]:
    """Return the labels with the task that a container belongs to."""
    return {
        LABEL_CLUSTER_ID: identity.cluster_id,
        LABEL_TASK_ID: identity.task_id,
        LABEL_ATTEMPT: str(identity.attempt),
        LABEL_PROJECT: identity.slot.project,
        LABEL_SERVICE: identity.slot.service,
        LABEL_SLOT: str(identity.slot.slot),
    }


def identity_from_labels(labels: Mapping[str, str]) -> ContainerIdentity | None:
    """Return the task that a container belongs to; None: its labels are incomplete."""
    values = {name: labels.get(name, "") for name in IDENTITY_LABELS}
    numbers = (values[LABEL_ATTEMPT], values[LABEL_SLOT])
    if not all(values.values()) or not all(n.isascii() and n.isdecimal() for n in numbers):
        return None
    attempt, slot = (int(number) for number in numbers)
    if attempt < 1 or slot < 1:
        return None
    return ContainerIdentity(
        cluster_id=ClusterId(values[LABEL_CLUSTER_ID]),
        task_id=TaskId(values[LABEL_TASK_ID]),
        attempt=attempt,
        slot=SlotKey(values[LABEL_PROJECT], values[LABEL_SERVICE], slot),
    )


# ---- the body ------------------------------------------------------------------------------------


def _drop_empty(**fields: Json) -> JsonObject:
    """Return the fields that are neither None nor empty. Zero and False stay."""
    return {name: value for name, value in fields.items() if value not in (None, "", (), {})}


def _add_simple_keys(body: JsonObject, host: JsonObject, spec: ContainerSpec) -> None:
    for key in SIMPLE_KEYS.values():
        value = attrgetter(key.field)(spec)
        if value in (None, "", ()) or (value is False and not key.sends_false):
            continue
        if isinstance(value, tuple):
            value = dict(value) if isinstance(value[0], tuple) else list(value)
        parent, _, name = key.docker.rpartition(".")
        {"": body, "HostConfig": host}[parent][name] = value


def _build_container_config(
    request: ContainerRequest, image_entrypoint: Sequence[str]
) -> JsonObject:
    """Return the top level of the body."""
    spec = request.spec
    extra_labels = {LABEL_TASK_VOLUMES: "true"} if request.has_task_scoped_volumes else {}
    body: JsonObject = {
        "Image": spec.image.reference,
        "Env": _build_env(request.environment, spec.environment),
        "Labels": {**dict(spec.labels), **build_identity_labels(request.identity), **extra_labels},
        "StopTimeout": math.ceil(spec.stop_grace_s),
        **_drop_empty(
            Hostname=request.hostname or spec.hostname or "",
            Volumes={mount.target: {} for mount in spec.mounts if is_plain_anonymous_volume(mount)},
        ),
    }
    entrypoint = spec.entrypoint
    if needs_image_entrypoint(spec):
        entrypoint = tuple(image_entrypoint)
    if entrypoint is not None:
        # [""] clears it; [] would mean the image's.
        body["Entrypoint"] = list(entrypoint) or [""]
    if request.is_attached:
        body["StdinOnce"] = True
    if spec.command is not None:
        body["Cmd"] = list(spec.command)
    if spec.healthcheck is not None:
        body["Healthcheck"] = _build_healthcheck(spec.healthcheck)
    return body


def _build_env(defaults: StringMap, variables: Sequence[EnvVar]) -> list[str]:
    """Return `NAME=value`; a bare `NAME` unsets a variable of the image."""
    values: dict[str, str | None] = dict(defaults)
    values.update((variable.name, variable.value) for variable in variables)
    return [name if value is None else f"{name}={value}" for name, value in values.items()]


def _build_healthcheck(check: Healthcheck) -> JsonObject:
    """Return the health check; 0 and an empty test mean the image's own values."""
    match check.kind:
        case HealthcheckKind.INHERIT:
            test: list[str] = []
        case HealthcheckKind.DISABLED:
            return {"Test": ["NONE"]}
        case HealthcheckKind.EXEC:
            test = ["CMD", *check.command]
        case HealthcheckKind.SHELL:
            test = ["CMD-SHELL", *check.command]
        case _:
            assert_never(check.kind)
    return _drop_empty(
        Test=test or None,
        Interval=_to_nanoseconds(check.interval_s),
        Timeout=_to_nanoseconds(check.timeout_s),
        StartPeriod=_to_nanoseconds(check.start_period_s),
        StartInterval=_to_nanoseconds(check.start_interval_s),
        Retries=check.retries,
    )


def _to_nanoseconds(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * _NS_PER_S)


def _build_host_config(request: ContainerRequest, api: ApiVersion) -> JsonObject:
    spec = request.spec
    is_cdi = [("=" in device.source) for device in spec.devices]
    cdi = [device.source for device, named in zip(spec.devices, is_cdi, strict=True) if named]
    requests: list[Json] = [
        {
            "Driver": device_request.driver,
            "Count": 0 if device_request.device_ids else device_request.count,
            "DeviceIDs": list(device_request.device_ids),
            "Capabilities": [list(device_request.capabilities)],
            "Options": dict(device_request.options),
        }
        for device_request in request.devices
    ]
    if cdi:
        requests.append({"Driver": "cdi", "DeviceIDs": cdi})
    devices = [
        {
            "PathOnHost": device.source,
            "PathInContainer": device.target,
            "CgroupPermissions": device.permissions,
        }
        for device, named in zip(spec.devices, is_cdi, strict=True)
        if not named
    ]
    log = _drop_empty(Type=spec.logging.driver, Config=dict(spec.logging.options))
    return {
        # The node's agent restarts containers.
        "RestartPolicy": {"Name": "no"},
        **_drop_empty(
            Devices=devices or None,
            DeviceRequests=requests or None,
            LogConfig=log,
            ExtraHosts=[f"{name}:{address}" for name, address in spec.extra_hosts] or None,
        ),
        **_build_security_fields(spec.security),
        **_build_limit_fields(spec.limits),
        **_build_mount_fields(request, api),
    }


def _build_security_fields(security: Security) -> JsonObject:
    options = [o for o in security.security_opt if o != SYSTEM_PATHS_UNCONFINED]
    # Docker's command line translates this option to these fields; the engine does not know it.
    is_unmasked = len(options) < len(security.security_opt)
    masks: JsonObject = {"MaskedPaths": [], "ReadonlyPaths": []} if is_unmasked else {}
    return masks | _drop_empty(SecurityOpt=options or None)


def _build_limit_fields(limits: ResourceLimits) -> JsonObject:
    blkio = limits.blkio
    cpus = limits.cpu_millis
    block: JsonObject = {}
    if blkio is not None:
        weights: list[Json] = [
            {"Path": device.path, "Weight": device.rate} for device in blkio.weight_device
        ]
        block = _drop_empty(
            BlkioWeight=blkio.weight or None,
            BlkioWeightDevice=weights or None,
            BlkioDeviceReadBps=_build_blkio_rates(blkio.read_bps),
            BlkioDeviceReadIOps=_build_blkio_rates(blkio.read_iops),
            BlkioDeviceWriteBps=_build_blkio_rates(blkio.write_bps),
            BlkioDeviceWriteIOps=_build_blkio_rates(blkio.write_iops),
        )
    ulimits: list[Json] = [{"Name": u.name, "Soft": u.soft, "Hard": u.hard} for u in limits.ulimits]
    return block | _drop_empty(
        NanoCpus=None if cpus is None else cpus * _NANO_CPUS_PER_MILLI,
        Memory=limits.memory_bytes,
        PidsLimit=limits.pids,
        Ulimits=ulimits or None,
    )


def _build_blkio_rates(rates: Sequence[BlkioDeviceRate]) -> list[Json] | None:
    return [{"Path": limit.path, "Rate": limit.rate} for limit in rates] or None


# ---- file systems --------------------------------------------------------------------------------


def _build_mount_fields(request: ContainerRequest, api: ApiVersion) -> JsonObject:
    mounts: list[Json] = []
    binds: list[str] = []
    tmpfs: dict[str, str] = {}
    for mount in request.spec.mounts:
        if is_plain_anonymous_volume(mount):
            continue  # in `Volumes`: for those in `Mounts` Docker does not track other users
        if mount.kind is MountKind.TMPFS:
            tmpfs[mount.target] = _format_tmpfs_options(mount)
        elif is_legacy_bind(mount, api):
            binds.append(_format_legacy_bind(mount))
        else:
            mounts.append(_build_mount(mount, api))
    files = [(source, target, True) for source, target in request.files]
    if request.network.resolv_conf and RESOLV_CONF not in _list_mount_targets(request):
        # As writable as Docker's own: VPN clients rewrite it.
        files.append((request.network.resolv_conf, RESOLV_CONF, request.spec.security.read_only))
    mounts += [
        _drop_empty(Type="bind", Source=source, Target=target, ReadOnly=is_read_only or None)
        for source, target, is_read_only in files
    ]
    return _drop_empty(Mounts=mounts or None, Binds=binds or None, Tmpfs=tmpfs)


def _format_legacy_bind(mount: Mount) -> str:
    bind = mount.bind
    options = ["ro"] if mount.read_only else []
    options += [o for o in (mount.consistency,) if o]
    if bind is not None:
        options += [o for o in (bind.propagation, bind.selinux) if o]
    if mount.volume is not None and mount.volume.nocopy:
        options.append("nocopy")
    return ":".join([mount.source, mount.target, *([",".join(options)] if options else [])])


def _format_tmpfs_options(mount: Mount) -> str:
    """Return the options as text, the only form in which every engine takes raw options."""
    options = ["ro"] if mount.read_only else []
    if mount.tmpfs is not None:
        if mount.tmpfs.size_bytes is not None:
            options.append(f"size={mount.tmpfs.size_bytes}")
        if mount.tmpfs.mode is not None:
            options.append(f"mode={mount.tmpfs.mode:o}")
        options += mount.tmpfs.options
    return ",".join(options)


def _build_mount(mount: Mount, api: ApiVersion) -> JsonObject:
    shared = _drop_empty(
        Source=mount.source,
        Target=mount.target,
        ReadOnly=mount.read_only or None,
        Consistency=mount.consistency,
    )
    match mount.kind:
        case MountKind.BIND:
            return {
                "Type": "bind",
                **shared,
                **_drop_empty(BindOptions=_build_bind_options(mount, api)),
            }
        case MountKind.VOLUME:
            return {
                "Type": "volume",
                **shared,
                **_drop_empty(VolumeOptions=_build_volume_options(mount)),
            }
        case MountKind.IMAGE:
            options = _drop_empty(Subpath=mount.image_subpath)
            return {"Type": "image", **shared, **_drop_empty(ImageOptions=options)}
        case MountKind.TMPFS | MountKind.NPIPE | MountKind.CLUSTER:
            raise AssertionError(f"{mount.kind} is refused or mapped elsewhere")
        case _:
            assert_never(mount.kind)


def _build_bind_options(mount: Mount, api: ApiVersion) -> JsonObject:
    bind = mount.bind
    makes_source = bind is None or bind.create_host_path
    create = makes_source and api >= CREATE_MOUNTPOINT_API_MIN
    if bind is None:
        return _drop_empty(CreateMountpoint=create or None)
    return _drop_empty(
        Propagation=bind.propagation,
        CreateMountpoint=create or None,
        NonRecursive=bind.recursive == "disabled" or None,
        ReadOnlyNonRecursive=bind.recursive == "writable" or None,
        ReadOnlyForceRecursive=bind.recursive == "readonly" or None,
    )


def _build_volume_options(mount: Mount) -> JsonObject:
    volume = mount.volume
    if volume is None:
        return {}
    return _drop_empty(
        NoCopy=volume.nocopy or None, Subpath=volume.subpath, Labels=dict(volume.labels)
    )


# ---- the network ---------------------------------------------------------------------------------


def _add_network(
    body: JsonObject, host: JsonObject, network: ContainerNetwork, api: ApiVersion
) -> None:
    host["NetworkMode"] = network.name
    endpoint: JsonObject = {}
    ipam = _drop_empty(IPv4Address=network.ipv4_address, IPv6Address=network.ipv6_address)
    if ipam:
        endpoint["IPAMConfig"] = ipam
    if network.mac_address:
        # Newer versions deprecate the old place, older ones do not know the new one.
        (endpoint if api >= API_VERSION_1_44 else body)["MacAddress"] = network.mac_address
    if endpoint:
        body["NetworkingConfig"] = {"EndpointsConfig": {network.name: endpoint}}
    bindings: dict[str, list[Json]] = {}
    for port in network.ports:
        binding = {"HostIp": port.host_ip, "HostPort": str(port.published)}
        bindings.setdefault(f"{port.target}/{port.protocol}", []).append(binding)
    if bindings:
        body["ExposedPorts"] = {port: {} for port in bindings}
        host["PortBindings"] = bindings


# ---- unsupported settings


def is_legacy_bind(mount: Mount, api: ApiVersion) -> bool:
    """Return whether a mount needs the older text form, for SELinux labels or its source."""
    bind = mount.bind
    if mount.kind is MountKind.VOLUME:
        return bind is not None
    if mount.kind is not MountKind.BIND:
        return False
    if bind is None:
        return api < CREATE_MOUNTPOINT_API_MIN
    return bool(bind.selinux) or (bind.create_host_path and api < CREATE_MOUNTPOINT_API_MIN)


def list_unsupported_settings(request: ContainerRequest, api: ApiVersion) -> Iterator[str]:
    """Yield each setting that this engine would refuse, ignore or misread, as a sentence."""
    spec = request.spec
    for name in (*(v.name for v in spec.environment), *(n for n, _ in request.environment)):
        if not name or "=" in name or "\0" in name:
            yield f"{name!r} is not a valid variable name"
    for label in sorted(IDENTITY_LABELS & {name for name, _ in spec.labels}):
        yield f"the label {label} is reserved for dray"
    if spec.annotations and api < ANNOTATIONS_API_MIN:
        yield _describe_old_api("annotations", ANNOTATIONS_API_MIN, api)
    if spec.umask is not None and api < UMASK_API_MIN:
        yield _describe_old_api("umask", UMASK_API_MIN, api)
    if any("=" in device.source for device in spec.devices) and api < API_VERSION_1_44:
        yield _describe_old_api("a CDI device", API_VERSION_1_44, api)
    written = {target for _, target in request.files}
    for file in (*spec.configs, *spec.secrets):
        if file.target not in written:
            yield f"{file.source} was not written for {file.target}"
    yield from _healthcheck_problems(spec.healthcheck, api)
    yield from _security_problems(spec.security)
    yield from _network_problems(request.network)
    for mount in spec.mounts:
        yield from (f"mount {mount.target}: {text}" for text in _mount_problems(mount, api))
    yield from _duplicate_target_problems(request)


def _describe_old_api(what: str, since: ApiVersion, api: ApiVersion) -> str:
    needed, supported = (f"{major}.{minor}" for major, minor in (since, api))
    return f"{what} needs Docker Engine API {needed}, this engine supports {supported}"


def _healthcheck_problems(check: Healthcheck | None, api: ApiVersion) -> Iterator[str]:
    if check is None:
        return
    if check.kind is HealthcheckKind.SHELL and len(check.command) != 1:
        yield "a health check with CMD-SHELL takes one string"
    if check.kind is HealthcheckKind.EXEC and not check.command:
        yield "the health check has no command"
    if check.start_interval_s is not None and api < API_VERSION_1_44:
        yield _describe_old_api("the health check's start_interval", API_VERSION_1_44, api)


def _security_problems(security: Security) -> Iterator[str]:
    if security.use_api_socket:
        yield "use_api_socket is not supported: a task gets no access to the node's Docker Engine"
    if security.credential_spec is not None:
        yield "credential_spec is for Windows containers"
    modes = {"pid": security.pid_mode, "ipc": security.ipc_mode}
    for key, mode in modes.items():
        if mode.startswith("service:"):
            yield f"{key}: {mode} is not supported: replicas may run on other nodes"
    for option in security.security_opt:
        name, separator, value = option.partition("=")
        known = value in ("unconfined", "builtin") or value.startswith("{")
        if name == "seccomp" and separator and not known:
            yield f"seccomp={value}: the engine needs the content of the profile, not its path"


def _network_problems(network: ContainerNetwork) -> Iterator[str]:
    if network.name not in ("host", "none") and not network.name.startswith("container:"):
        return
    if network.ports:
        yield f"ports cannot be published on network {network.name}"
    if network.ipv4_address or network.ipv6_address or network.mac_address:
        yield f"addresses cannot be set on network {network.name}"


def _mount_problems(mount: Mount, api: ApiVersion) -> Iterator[str]:
    kind = mount.kind
    if kind in (MountKind.NPIPE, MountKind.CLUSTER):
        yield f"{kind.name.lower()} mounts are not supported"
    if not mount.target.startswith("/"):
        yield "the target is not an absolute path"
    options = {
        MountKind.BIND: mount.bind,
        MountKind.VOLUME: mount.volume,
        MountKind.TMPFS: mount.tmpfs,
        MountKind.IMAGE: mount.image_subpath or None,
    }
    for other, value in options.items():
        if value is not None and other is not kind and not _is_selinux_labelled_volume(mount):
            yield f"it has {other.name.lower()} options"
    match kind:
        case MountKind.BIND:
            yield from _bind_problems(mount, api)
        case MountKind.VOLUME:
            if mount.volume is not None and mount.volume.subpath and api < VOLUME_SUBPATH_API_MIN:
                yield _describe_old_api("subpath", VOLUME_SUBPATH_API_MIN, api)
            if mount.volume is not None and mount.volume.labels and mount.source:
                yield "labels are only possible for anonymous volumes"
            if mount.volume is not None and mount.volume.subpath and mount.bind is not None:
                yield "subpath cannot be combined with selinux"
        case MountKind.TMPFS:
            if mount.source or mount.consistency:
                yield "a tmpfs has no source and no consistency"
        case MountKind.IMAGE:
            if api < IMAGE_MOUNT_API_MIN:
                yield _describe_old_api("an image mount", IMAGE_MOUNT_API_MIN, api)
        case MountKind.NPIPE | MountKind.CLUSTER:
            pass
        case _:
            assert_never(kind)


def _is_selinux_labelled_volume(mount: Mount) -> bool:
    """Return whether this is a named volume with an SELinux label, an option that both have."""
    if mount.kind is not MountKind.VOLUME or not mount.source or mount.bind is None:
        return False
    label = mount.bind.selinux
    return bool(label) and mount.bind == BindOptions(selinux=label)


def _bind_problems(mount: Mount, api: ApiVersion) -> Iterator[str]:
    if not mount.source.startswith("/"):
        yield f"the source {mount.source!r} is not an absolute path"
    recursive = mount.bind.recursive if mount.bind is not None else ""
    if recursive not in _BIND_RECURSIVE_MODES:
        yield f"recursive is {recursive!r}"
    if recursive in ("writable", "readonly") and api < API_VERSION_1_44:
        yield _describe_old_api(f"recursive: {recursive}", API_VERSION_1_44, api)
    if not is_legacy_bind(mount, api):
        return
    if ":" in mount.source or ":" in mount.target:
        yield "a path with a colon cannot be combined with create_host_path or selinux here"
    if recursive not in ("", "enabled"):
        yield f"recursive: {recursive} cannot be combined with create_host_path or selinux here"
    if mount.bind is not None and mount.bind.selinux and not mount.bind.create_host_path:
        yield "selinux cannot be combined with create_host_path: false"


def _list_mount_targets(request: ContainerRequest) -> list[str]:
    targets = [mount.target for mount in request.spec.mounts]
    targets += [target for _, target in request.files]
    return [posixpath.normpath(target) for target in targets]


def _duplicate_target_problems(request: ContainerRequest) -> Iterator[str]:
    seen: set[str] = set()
    for target in _list_mount_targets(request):
        if target in seen and not target.startswith(HIDDEN_VOLUME_PREFIX):
            yield f"two file systems or files are mounted at {target}"
        seen.add(target)
