"""Converts a service's resource limits, reservations and devices to the model."""

from __future__ import annotations

from decimal import Decimal
from typing import Final

from dray.compose.project.reader import ConfigCursor
from dray.model import (
    BlkioDeviceRate,
    BlkioLimits,
    DeviceMapping,
    DeviceRequest,
    GenericResource,
    GpuRequest,
    ResourceLimits,
    ResourceReservations,
    Ulimit,
)

__all__ = ["devices", "limits", "reservations"]

_LIMIT_KEYS: Final = frozenset(
    {
        "blkio_config",
        "cpu_period",
        "cpu_quota",
        "cpu_rt_period",
        "cpu_rt_runtime",
        "cpu_shares",
        "cpus",
        "cpuset",
        "mem_limit",
        "mem_swappiness",
        "memswap_limit",
        "oom_kill_disable",
        "oom_score_adj",
        "pids_limit",
        "shm_size",
        "storage_opt",
        "ulimits",
    }
)
_RESERVATION_KEYS: Final = frozenset({"gpus", "mem_reservation", "pids_limit"})
_GPU_CAPABILITY: Final = "gpu"
_MICROSECONDS_PER_S: Final = 1_000_000


def limits(service: ConfigCursor) -> ResourceLimits:
    """Return a container's limits; `deploy.resources.limits` wins over the legacy keys."""
    deploy_limits = service.at("deploy", "resources", "limits")
    cpus = deploy_limits.at("cpus").maybe_cpus()
    memory = deploy_limits.at("memory").maybe_size()
    pids = deploy_limits.at("pids").maybe_integer()
    if not service.has_any(_LIMIT_KEYS):
        return ResourceLimits(
            cpu_millis=cpus or None, memory_bytes=memory or None, pids=pids or None
        )
    legacy_cpus = service.at("cpus").maybe_cpus()
    legacy_memory = service.at("mem_limit").maybe_size()
    legacy_pids = service.at("pids_limit").maybe_integer()
    return ResourceLimits(
        # Zero means no limit, as for Docker.
        cpu_millis=(cpus if cpus is not None else legacy_cpus) or None,
        memory_bytes=(memory if memory is not None else legacy_memory) or None,
        pids=(pids if pids is not None else legacy_pids) or None,
        memory_swap_bytes=service.at("memswap_limit").maybe_size(),
        memory_swappiness=_parse_bounded_integer(service.at("mem_swappiness"), 0, 100),
        cpu_shares=service.at("cpu_shares").maybe_integer(),
        cpu_period_us=_parse_microseconds(service.at("cpu_period")),
        cpu_quota_us=_parse_microseconds(service.at("cpu_quota")),
        cpu_rt_period_us=_parse_microseconds(service.at("cpu_rt_period")),
        cpu_rt_runtime_us=_parse_microseconds(service.at("cpu_rt_runtime")),
        cpuset=service.at("cpuset").text(),
        shm_size_bytes=service.at("shm_size").maybe_size(),
        oom_kill_disable=service.at("oom_kill_disable").flag(),
        oom_score_adj=_parse_bounded_integer(service.at("oom_score_adj"), -1000, 1000),
        blkio=_convert_blkio(service.at("blkio_config")),
        ulimits=_convert_ulimits(service.at("ulimits")),
        storage_opt=service.at("storage_opt").pairs(),
    )


def _parse_bounded_integer(cursor: ConfigCursor, low: int, high: int) -> int | None:
    value = cursor.maybe_integer()
    if value is not None and not low <= value <= high:
        cursor.fault(f"{value} is outside {low} to {high}")
        return None
    return value


def _parse_microseconds(cursor: ConfigCursor) -> int | None:
    """Return microseconds of a number, or of a duration such as `1400us`."""
    text = cursor.text()
    if not cursor.is_given:
        return None
    if text.lstrip("+-").isdecimal():
        return cursor.maybe_integer()
    duration_s = cursor.maybe_duration()
    return None if duration_s is None else int(Decimal(str(duration_s)) * _MICROSECONDS_PER_S)


def _convert_ulimits(cursor: ConfigCursor) -> tuple[Ulimit, ...]:
    result: list[Ulimit] = []
    for name, entry in cursor.entries():
        if isinstance(entry.value, dict):
            soft, hard = entry.at("soft").whole(), entry.at("hard").whole()
        else:
            soft = hard = entry.whole()
        if hard != -1 and (soft > hard or soft == -1):
            entry.fault(f"the soft limit {soft} is above the hard limit {hard}")
        result.append(Ulimit(name, soft, hard))
    return tuple(result)


def _convert_blkio(cursor: ConfigCursor) -> BlkioLimits | None:
    if not cursor.is_given:
        return None
    return BlkioLimits(
        weight=cursor.at("weight").whole(),
        weight_device=_convert_device_rates(cursor.at("weight_device"), "weight"),
        read_bps=_convert_device_rates(cursor.at("device_read_bps"), "rate"),
        read_iops=_convert_device_rates(cursor.at("device_read_iops"), "rate"),
        write_bps=_convert_device_rates(cursor.at("device_write_bps"), "rate"),
        write_iops=_convert_device_rates(cursor.at("device_write_iops"), "rate"),
    )


def _convert_device_rates(cursor: ConfigCursor, key: str) -> tuple[BlkioDeviceRate, ...]:
    """Return rates by device; Docker Compose prints these keys with a capital letter."""
    result: list[BlkioDeviceRate] = []
    for item in cursor.items():
        path = item.at("path").text() or item.at("Path").text()
        lower, upper = item.at(key), item.at(key.capitalize())
        rate = lower if lower.is_given else upper
        result.append(BlkioDeviceRate(path, rate.maybe_size() or 0))
    return tuple(result)


def devices(cursor: ConfigCursor) -> tuple[DeviceMapping, ...]:
    """Return devices of the node inside the container."""
    return tuple(_convert_device(item) for item in cursor.items())


def _convert_device(cursor: ConfigCursor) -> DeviceMapping:
    source = cursor.at("source").text()
    permissions = cursor.at("permissions").text() or "rwm"
    if set(permissions) - set("rwm"):
        cursor.at("permissions").fault(f"{permissions!r} contains letters other than r, w and m")
    return DeviceMapping(source, cursor.at("target").text() or source, permissions)


def reservations(service: ConfigCursor) -> ResourceReservations:
    """Return the reservations of one replica, without those from `x-dray`."""
    reserved = service.at("deploy", "resources", "reservations")
    if not reserved.is_given and not service.has_any(_RESERVATION_KEYS):
        pids_limit = service.at("deploy", "resources", "limits", "pids").maybe_integer()
        return ResourceReservations(pids=max(pids_limit or 0, 0))
    memory = reserved.at("memory").maybe_size()
    legacy_memory = service.at("mem_reservation").maybe_size()
    pids = service.at("deploy", "resources", "limits", "pids").maybe_integer()
    requests = [
        *(_convert_device_request(item, is_gpu=True) for item in service.at("gpus").items()),
        *(_convert_device_request(item) for item in reserved.at("devices").items()),
    ]
    return ResourceReservations(
        cpu_millis=reserved.at("cpus").maybe_cpus() or 0,
        memory_bytes=(memory if memory is not None else legacy_memory) or 0,
        pids=max(pids or service.at("pids_limit").maybe_integer() or 0, 0),
        gpu=_sum_gpu_requests(
            [request for request in requests if _GPU_CAPABILITY in request.capabilities]
        ),
        generic=_convert_generic_resources(reserved.at("generic_resources")),
        devices=tuple(requests),
    )


def _convert_device_request(cursor: ConfigCursor, *, is_gpu: bool = False) -> DeviceRequest:
    ids = cursor.at("device_ids").texts()
    capabilities = cursor.at("capabilities").texts()
    if is_gpu and _GPU_CAPABILITY not in capabilities:
        capabilities = (_GPU_CAPABILITY, *capabilities)
    if not capabilities:
        cursor.fault("has no capability", "add capabilities: [gpu]")
    count = _parse_device_count(cursor.at("count"), has_ids=bool(ids))
    if (
        ids and _GPU_CAPABILITY in capabilities
    ):  # nodes have different ones: their number is what counts
        count, ids = len(ids), ()
    return DeviceRequest(
        driver=cursor.at("driver").text(),
        count=count,
        device_ids=ids,
        capabilities=capabilities,
        options=cursor.at("options").pairs(),
    )


def _parse_device_count(cursor: ConfigCursor, *, has_ids: bool) -> int:
    """Return how many devices; -1 is all of them."""
    count = -1 if cursor.text() == "all" else cursor.maybe_integer()
    if has_ids:
        if count is not None and count > 0:
            cursor.fault("count and device_ids cannot be combined", "keep one of them")
        return 0
    if count is None:
        return -1  # the specification: without a number, all of them
    if count < 1 and count != -1:
        cursor.fault(f"{count} is not a number of devices", "write 1 or more, or all")
        return 1
    return count


def _sum_gpu_requests(requests: list[DeviceRequest]) -> GpuRequest | None:
    """Return how many GPUs placement counts; "all" is one."""
    counts = [len(request.device_ids) or max(request.count, 1) for request in requests]
    return GpuRequest(count=sum(counts)) if counts else None


def _convert_generic_resources(cursor: ConfigCursor) -> tuple[GenericResource, ...]:
    result: dict[str, int] = {}
    for item in cursor.items():
        spec = item.at("discrete_resource_spec")
        kind, quantity = spec.at("kind").text(), spec.at("value").whole()
        if not kind:
            item.fault("has no kind", "add discrete_resource_spec: {kind: …, value: …}")
        elif quantity < 1:
            spec.at("value").fault(f"{quantity} is not a quantity", "write 1 or more")
        else:
            result[kind] = result.get(kind, 0) + quantity
    return tuple(GenericResource(kind, quantity) for kind, quantity in sorted(result.items()))
