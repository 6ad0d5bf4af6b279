"""Finds service settings that Docker or the kernel would reject on every node.

They report such errors only when a container is created or started, after an update has stopped the
previous one. So their rules are checked here, before deploying. Node-specific limits, such as the
number of CPUs or the available runtimes and log drivers, are not checked.

Source: Docker Engine 20.10 to 29 (`daemon/container.go`, `daemon/daemon_unix.go`, `runconfig`,
`volume/mounts`), runc's validation of sysctls, and setrlimit(2), sethostname(2), cgroups(7).
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from dray.images import is_reference
from dray.model import (
    ContainerSpec,
    Healthcheck,
    Logging,
    Mount,
    MountKind,
    NetworkMode,
    ResourceLimits,
    Security,
    ServiceSpec,
    TaskTemplate,
)
from dray.templates.swarm import HOSTNAME_BYTES_MAX, has_placeholders


def _split_to_set(text: str) -> frozenset[str]:
    return frozenset(text.split())


MEMORY_BYTES_MIN: Final = 6 * 1024 * 1024
CPU_MILLIS_MIN: Final = 10  # the kernel's shortest quota, 1 ms, of Docker's period of 100 ms
CPU_SHARES_RANGE: Final = range(2, 262_145)
CPU_PERIOD_US_RANGE: Final = range(1_000, 1_000_001)
CPU_QUOTA_US_MIN: Final = 1_000
BLKIO_WEIGHT_RANGE: Final = range(10, 1_001)
HEALTHCHECK_DURATION_S_MIN: Final = 0.001

CAPABILITIES: Final = _split_to_set(
    "ALL AUDIT_CONTROL AUDIT_READ AUDIT_WRITE BLOCK_SUSPEND BPF CHECKPOINT_RESTORE CHOWN "
    "DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID IPC_LOCK IPC_OWNER KILL LEASE LINUX_IMMUTABLE "
    "MAC_ADMIN MAC_OVERRIDE MKNOD NET_ADMIN NET_BIND_SERVICE NET_BROADCAST NET_RAW PERFMON "
    "SETFCAP SETGID SETPCAP SETUID SYSLOG SYS_ADMIN SYS_BOOT SYS_CHROOT SYS_MODULE SYS_NICE "
    "SYS_PACCT SYS_PTRACE SYS_RAWIO SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG WAKE_ALARM"
)
ULIMIT_NAMES: Final = _split_to_set(
    "core cpu data fsize locks memlock msgqueue nice nofile nproc rss rtprio rttime "
    "sigpending stack"
)
SIGNALS: Final = _split_to_set(
    "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV "
    "STKFLT STOP SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN "
    "RTMAX"
) | {*(f"RTMIN+{n}" for n in range(1, 16)), *(f"RTMAX-{n}" for n in range(1, 15))}
IPC_SYSCTLS: Final = _split_to_set(
    "kernel.msgmax kernel.msgmnb kernel.msgmni kernel.sem kernel.shmall kernel.shmmax "
    "kernel.shmmni kernel.shm_rmid_forced"
)
TMPFS_FLAGS: Final = _split_to_set(
    "defaults ro suid nosuid nodev noexec sync dirsync remount mand noatime nodiratime bind "
    "rbind unbindable runbindable private rprivate shared rshared slave rslave relatime "
    "strictatime rw dev exec async nomand atime diratime norelatime nostrictatime"
)
TMPFS_OPTIONS_WITH_VALUE: Final = _split_to_set("size mode uid gid nr_inodes nr_blocks mpol")
BIND_PROPAGATION_MODES: Final = frozenset(
    ("", "private", "rprivate", "shared", "rshared", "slave", "rslave")
)
FILE_LOG_DRIVER_OPTIONS: Final = _split_to_set(
    "max-size max-file compress labels labels-regex env env-regex tag mode max-buffer-size "
    "cache-disabled cache-max-size cache-max-file cache-compress"
)
_FILE_LOG_DRIVERS: Final = ("json-file", "local")
_SECURITY_OPT_PATTERN: Final = re.compile(
    r"disable|no-new-privileges|writable-cgroups|systempaths=unconfined"
    r"|(label|apparmor|seccomp)[=:].*|(no-new-privileges|writable-cgroups)[=:]"
    r"(1|0|t|f|T|F|true|false|TRUE|FALSE|True|False)",
    re.DOTALL,
)
_DEVICE_CGROUP_RULE_PATTERN: Final = re.compile(r"[acb] ([0-9]+|\*):([0-9]+|\*) [rwm]{1,3}")
_MAC_ADDRESS_PATTERN: Final = re.compile(r"[0-9a-fA-F]{2}(:[0-9a-fA-F]{2}){5}")
_CPUSET_PATTERN: Final = re.compile(r"[0-9]+(-[0-9]+)?(,[0-9]+(-[0-9]+)?)*")
_SHARED_MODE_REGEX: Final = r"|(container|service):.+"
_NAMESPACE_MODE_RULES: Final[
    tuple[tuple[str, str, str, str], ...]
] = (  # field, key, what is valid, in words
    ("pid_mode", "pid", f"host{_SHARED_MODE_REGEX}", "host"),
    (
        "ipc_mode",
        "ipc",
        f"none|private|shareable|host{_SHARED_MODE_REGEX}",
        "private, shareable or host",
    ),
    ("uts_mode", "uts", "host", "host"),
    ("userns_mode", "userns_mode", "host", "host"),
    ("cgroup_mode", "cgroup", "host|private", "host or private"),
)
_SHARED_NAMESPACE_MODES: Final = (NetworkMode.SERVICE, NetworkMode.CONTAINER)


class EngineProblem(NamedTuple):
    """A rejected setting: its Compose path below the service, a message and a hint.

    A mount's path is `volumes` and its target, wherever the file declares it.
    """

    path: tuple[str, ...]
    message: str
    hint: str = ""


def engine_problems(service: ServiceSpec) -> Iterator[EngineProblem]:
    """Yield everything of a service that no engine would run."""
    task, container = service.task, service.task.container
    yield from _check_basic_settings(container)
    yield from _check_shared_network_namespace(task)
    for attachment in task.networks:
        if (
            attachment.mac_address
            and _MAC_ADDRESS_PATTERN.fullmatch(attachment.mac_address) is None
        ):
            path, message = (
                ("networks", attachment.network),
                f"{attachment.mac_address!r} is not a MAC address",
            )
            yield EngineProblem((*path, "mac_address"), message, "write it as 02:42:ac:11:00:02")
    yield from _check_security(container.security, task.network_mode)
    yield from _check_limits(container.limits)
    yield from _check_healthcheck(container.healthcheck)
    yield from _check_logging(container.logging)
    for mount in container.mounts:
        for message, hint in _check_mount(mount):
            yield EngineProblem(("volumes", mount.target), message, hint)


# ---- identity ------------------------------------------------------------------------------------


def _check_basic_settings(container: ContainerSpec) -> Iterator[EngineProblem]:
    image = container.image.reference
    if image and not is_reference(image):
        message = f"{image[:100]!r} is not a valid image name"
        hint = "write it as [REGISTRY/]name[:TAG], with the name in lower case"
        yield EngineProblem(("image",), message, hint)
    for key in ("hostname", "domainname"):
        name = getattr(container, key) or ""
        size_bytes = len(name.encode())
        is_template = key == "hostname" and container.placeholders and has_placeholders(name)
        if size_bytes > HOSTNAME_BYTES_MAX and not is_template:  # its expansion is checked instead
            message = f"has {size_bytes} bytes; the limit is {HOSTNAME_BYTES_MAX}"
            yield EngineProblem((key,), message, "shorten it")
    working_dir = container.working_dir
    if working_dir and not working_dir.startswith("/"):
        yield EngineProblem(
            ("working_dir",), f"{working_dir!r} is not an absolute path", f"write /{working_dir}"
        )
    signal = container.stop_signal
    is_number = signal.isascii() and signal.isdecimal()
    if signal and not is_number and signal.upper().removeprefix("SIG") not in SIGNALS:
        message = f"there is no signal {signal!r}"
        yield EngineProblem(("stop_signal",), message, "write it as SIGTERM or 15")
    for variable in container.environment:
        if not variable.name or "=" in variable.name:
            message = f"{variable.name!r} is not a valid variable name"
            yield EngineProblem(("environment",), message)
    if any(not name for name, _ in container.annotations):
        yield EngineProblem(("annotations",), "an annotation has no name")
    if container.isolation not in ("", "default"):
        message = f"{container.isolation!r} is only for Windows containers"
        yield EngineProblem(("isolation",), message, "remove it")
    for name, address in container.extra_hosts:
        if not name or (address != "host-gateway" and not _is_ip_address(address)):
            message = f"{address!r} is not an address"
            yield EngineProblem(("extra_hosts",), message, "write it as name=192.0.2.1")
    for address in container.dns:
        if not _is_ip_address(address):
            yield EngineProblem(("dns",), f"{address!r} is not an address")


def _is_ip_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text.removeprefix("[").removesuffix("]"))
    except ValueError:
        return False
    return True


def _check_shared_network_namespace(task: TaskTemplate) -> Iterator[EngineProblem]:
    """Yield network settings of a service that shares another container's network namespace."""
    if task.network_mode not in _SHARED_NAMESPACE_MODES:
        return
    container = task.container
    for key in ("hostname", "dns", "extra_hosts"):
        if getattr(container, key):
            message = f"cannot be set while sharing the network of {task.network_mode_target}"
            yield EngineProblem((key,), message, "set it there instead")


# ---- security ------------------------------------------------------------------------------------


def _check_security(security: Security, network: NetworkMode) -> Iterator[EngineProblem]:
    for key in ("cap_add", "cap_drop"):
        for name in getattr(security, key):
            if name.upper().removeprefix("CAP_") not in CAPABILITIES:
                message = f"there is no capability {name!r}"
                yield EngineProblem((key,), message, "see `man 7 capabilities`")
    for field, key, valid, choices in _NAMESPACE_MODE_RULES:
        mode = getattr(security, field)
        if mode and re.fullmatch(valid, mode) is None:
            yield EngineProblem((key,), f"{mode!r} is not a mode", f"write {choices}, or remove it")
    for option in security.security_opt:
        if _SECURITY_OPT_PATTERN.fullmatch(option) is None:
            message = f"{option!r} is not a Docker security option"
            yield EngineProblem(("security_opt",), message, "write it as no-new-privileges:true")
    for rule in security.device_cgroup_rules:
        if _DEVICE_CGROUP_RULE_PATTERN.fullmatch(rule) is None:
            message = f"{rule!r} is not a device rule"
            yield EngineProblem(("device_cgroup_rules",), message, "write it as `c 1:3 mr`")
    for name, _ in security.sysctls:
        problem = _sysctl_problem(name, security, network)
        if problem:
            yield EngineProblem(("sysctls", name), problem, "set it on the nodes")


def _sysctl_problem(name: str, security: Security, network: NetworkMode) -> str:
    """Return why a sysctl cannot be set per container, or "" if it can."""
    name = name.replace("/", ".") if "." not in name.partition("/")[0] else name
    if name.startswith("net."):
        has_own_namespace = network is not NetworkMode.HOST
        return "" if has_own_namespace else "would apply to the whole node with network_mode: host"
    if name in IPC_SYSCTLS or name.startswith("fs.mqueue."):
        return "" if security.ipc_mode != "host" else "would apply to the whole node with ipc: host"
    if name == "kernel.domainname":
        return "" if security.uts_mode != "host" else "would apply to the whole node with uts: host"
    return "is a host-wide setting and cannot be set per container"


# ---- resource limits -----------------------------------------------------------------------------


def _check_limits(limits: ResourceLimits) -> Iterator[EngineProblem]:
    memory, swap = limits.memory_bytes, limits.memory_swap_bytes
    if memory and memory < MEMORY_BYTES_MIN:
        yield EngineProblem(_resource_limit_path("memory"), f"{memory} bytes; the minimum is 6 MiB")
    if swap and swap > 0 and not memory:
        yield EngineProblem(("memswap_limit",), "needs a memory limit", "add mem_limit")
    elif swap and memory and 0 < swap < memory:
        message = "includes memory and swap, so it must be at least the memory limit"
        yield EngineProblem(("memswap_limit",), message, "raise it, or write -1")
    cpus = limits.cpu_millis
    if cpus and cpus < CPU_MILLIS_MIN:
        yield EngineProblem(_resource_limit_path("cpus"), f"{cpus / 1000:g}; the minimum is 0.01")
    for field, key in (("cpu_period_us", "cpu_period"), ("cpu_quota_us", "cpu_quota")):
        if cpus and (getattr(limits, field) or 0) > 0:
            yield EngineProblem((key,), "cannot be combined with cpus", "keep one of them")
    period, quota = limits.cpu_period_us, limits.cpu_quota_us
    if period and period not in CPU_PERIOD_US_RANGE:
        yield EngineProblem(("cpu_period",), f"{period} is outside 1000 to 1000000 microseconds")
    if quota and 0 < quota < CPU_QUOTA_US_MIN:
        yield EngineProblem(("cpu_quota",), f"{quota}; the minimum is 1000 microseconds")
    shares = limits.cpu_shares
    if shares and shares not in CPU_SHARES_RANGE:
        yield EngineProblem(("cpu_shares",), f"{shares} is outside 2 to 262144")
    real_time = limits.cpu_rt_period_us, limits.cpu_rt_runtime_us
    if all(real_time) and (real_time[1] or 0) > (real_time[0] or 0):
        yield EngineProblem(("cpu_rt_runtime",), "is more than cpu_rt_period")
    if limits.cpuset and _CPUSET_PATTERN.fullmatch(limits.cpuset) is None:
        message = f"{limits.cpuset!r} is not a list of CPUs"
        yield EngineProblem(("cpuset",), message, "write it as 0-3,7")
    if (limits.shm_size_bytes or 0) < 0:
        yield EngineProblem(("shm_size",), "is negative")
    yield from _check_ulimits(limits)
    yield from _check_blkio(limits)


def _resource_limit_path(key: str) -> tuple[str, ...]:
    return ("deploy", "resources", "limits", key)


def _check_ulimits(limits: ResourceLimits) -> Iterator[EngineProblem]:
    for ulimit in limits.ulimits:
        if ulimit.name not in ULIMIT_NAMES:
            message = "there is no such ulimit"
            yield EngineProblem(("ulimits", ulimit.name), message, "see `man 2 setrlimit`")
        elif ulimit.name == "nofile" and ulimit.hard < 0:
            message = "the kernel does not allow an unlimited number of open files"
            yield EngineProblem(("ulimits", "nofile"), message, "write a number, such as 1048576")


def _check_blkio(limits: ResourceLimits) -> Iterator[EngineProblem]:
    if limits.blkio is None:
        return
    weights = [("weight", limits.blkio.weight)] if limits.blkio.weight else []
    weights += [("weight_device", device.rate) for device in limits.blkio.weight_device]
    for key, weight in weights:
        if weight not in BLKIO_WEIGHT_RANGE:
            yield EngineProblem(("blkio_config", key), f"{weight} is outside 10 to 1000")


def _check_healthcheck(check: Healthcheck | None) -> Iterator[EngineProblem]:
    if check is None:
        return
    for key in ("interval", "timeout", "start_period", "start_interval"):
        time_s = getattr(check, f"{key}_s")
        if time_s and time_s < HEALTHCHECK_DURATION_S_MIN:
            yield EngineProblem(("healthcheck", key), f"{time_s:g} s; the minimum is 1 ms")
    if (check.retries or 0) < 0:
        yield EngineProblem(("healthcheck", "retries"), "is negative")


# ---- logging and mounts --------------------------------------------------------------------------


def _check_logging(logging: Logging) -> Iterator[EngineProblem]:
    """Yield invalid options of the `json-file` and `local` log drivers."""
    if logging.driver not in _FILE_LOG_DRIVERS:
        return
    options = dict(logging.options)
    for name in options.keys() - FILE_LOG_DRIVER_OPTIONS:
        message = f"the driver {logging.driver} has no such option"
        yield EngineProblem(("logging", "options", name), message, "remove it")
    files = options.get("max-file", "")
    if files and not (files.isascii() and files.isdecimal() and len(files) < 19 and int(files) > 0):
        message = f"{files[:40]!r} is not a number of files"
        yield EngineProblem(("logging", "options", "max-file"), message)
    size = options.get("max-size", "")
    if size and re.fullmatch(r"[0-9]+(\.[0-9]+)? ?([kKmMgGtTpP]?[iI]?[bB]?)", size) is None:
        message = f"{size!r} is not a size"
        yield EngineProblem(("logging", "options", "max-size"), message, "write it as 10m")
    if options.get("mode", "") not in ("", "blocking", "non-blocking"):
        message = f"there is no mode {options['mode']!r}"
        yield EngineProblem(
            ("logging", "options", "mode"), message, "write blocking or non-blocking"
        )


def _check_mount(mount: Mount) -> Iterator[tuple[str, str]]:
    """Yield what is wrong with a mount, and what to do."""
    if not mount.target.startswith("/"):
        yield "the path in the container is not absolute", "start it with /"
    elif not mount.target.strip("/."):
        yield "nothing can be mounted over the root of the container", "mount it at a subdirectory"
    if mount.bind is not None and mount.bind.propagation not in BIND_PROPAGATION_MODES:
        yield f"there is no propagation {mount.bind.propagation!r}", "see `man 7 mount_namespaces`"
    subpath = mount.image_subpath or (mount.volume.subpath if mount.volume else "")
    if subpath.startswith("/") or ".." in subpath.split("/"):
        yield f"subpath {subpath!r} is outside the volume", "use a directory inside it"
    elif subpath and mount.kind is MountKind.VOLUME and not mount.source:
        yield "subpath is not supported for anonymous volumes", "name the volume"
    for option in mount.tmpfs.options if mount.tmpfs else ():
        name, separator, _ = option.partition("=")
        if option and name not in (TMPFS_OPTIONS_WITH_VALUE if separator else TMPFS_FLAGS):
            yield f"tmpfs has no option {option!r}", "see `man 5 tmpfs`"
