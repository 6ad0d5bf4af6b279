"""Converts a service's resource limits, reservations and devices to the model."""

from __future__ import annotations

from typing import Final

from dray.compose.project.containers.simple_keys import convert_simple_keys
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

_RESERVATION_KEYS: Final = frozenset({"gpus", "mem_reservation", "pids_limit"})
_GPU_CAPABILITY: Final = "gpu"


def convert_limits(service: ConfigCursor) -> ResourceLimits:
    """Return a container's limits; `deploy.resources.limits` wins over the legacy keys."""
    deploy_limits = service.child("deploy", "resources", "limits")
    cpus = deploy_limits.child("cpus").as_optional_cpu_millis()
    memory = deploy_limits.child("memory").as_optional_size_bytes()
    pids = deploy_limits.child("pids").as_optional_int()
    legacy_cpus = service.child("cpus").as_optional_cpu_millis()
    legacy_memory = service.child("mem_limit").as_optional_size_bytes()
    legacy_pids = service.child("pids_limit").as_optional_int()
    return ResourceLimits(
        # Zero means no limit, as for Docker.
        cpu_millis=(cpus if cpus is not None else legacy_cpus) or None,
        memory_bytes=(memory if memory is not None else legacy_memory) or None,
        pids=(pids if pids is not None else legacy_pids) or None,
        blkio=_convert_blkio(service.child("blkio_config")),
        ulimits=_convert_ulimits(service.child("ulimits")),
        **convert_simple_keys(service, "limits"),
    )


def _convert_ulimits(cursor: ConfigCursor) -> tuple[Ulimit, ...]:
    result: list[Ulimit] = []
    for name, entry in cursor.entries():
        if isinstance(entry.value, dict):
            soft, hard = entry.child("soft").as_int(), entry.child("hard").as_int()
        else:
            soft = hard = entry.as_int()
        if hard != -1 and (soft > hard or soft == -1):
            entry.report_deploy_error(f"the soft limit {soft} is above the hard limit {hard}")
        result.append(Ulimit(name, soft, hard))
    return tuple(result)


def _convert_blkio(cursor: ConfigCursor) -> BlkioLimits | None:
    if not cursor.is_set:
        return None
    return BlkioLimits(
        weight=cursor.child("weight").as_int(),
        weight_device=_convert_device_rates(cursor.child("weight_device"), "weight"),
        read_bps=_convert_device_rates(cursor.child("device_read_bps"), "rate"),
        read_iops=_convert_device_rates(cursor.child("device_read_iops"), "rate"),
        write_bps=_convert_device_rates(cursor.child("device_write_bps"), "rate"),
        write_iops=_convert_device_rates(cursor.child("device_write_iops"), "rate"),
    )


def _convert_device_rates(cursor: ConfigCursor, key: str) -> tuple[BlkioDeviceRate, ...]:
    """Return rates by device; Docker Compose prints these keys with a capital letter."""
    result: list[BlkioDeviceRate] = []
    for item in cursor.items():
        path = item.child("path").as_str() or item.child("Path").as_str()
        lower, upper = item.child(key), item.child(key.capitalize())
        rate = lower if lower.is_set else upper
        result.append(BlkioDeviceRate(path, rate.as_optional_size_bytes() or 0))
    return tuple(result)


def convert_devices(cursor: ConfigCursor) -> tuple[DeviceMapping, ...]:
    """Return devices of the node inside the container."""
    return tuple(_convert_device(item) for item in cursor.items())


def _convert_device(cursor: ConfigCursor) -> DeviceMapping:
    source = cursor.child("source").as_str()
    permissions = cursor.child("permissions").as_str() or "rwm"
    if set(permissions) - set("rwm"):
        cursor.child("permissions").report_deploy_error(
            f"{permissions!r} contains letters other than r, w and m"
        )
    return DeviceMapping(source, cursor.child("target").as_str() or source, permissions)


def convert_reservations(service: ConfigCursor) -> ResourceReservations:
    """Return the reservations of one replica, without those from `x-dray`."""
    reserved = service.child("deploy", "resources", "reservations")
    if not reserved.is_set and not service.has_any_key(_RESERVATION_KEYS):
        pids_limit = service.child("deploy", "resources", "limits", "pids").as_optional_int()
        return ResourceReservations(pids=max(pids_limit or 0, 0))
    memory = reserved.child("memory").as_optional_size_bytes()
    legacy_memory = service.child("mem_reservation").as_optional_size_bytes()
    pids = service.child("deploy", "resources", "limits", "pids").as_optional_int()
    requests = [
        *(_convert_device_request(item, is_gpu=True) for item in service.child("gpus").items()),
        *(_convert_device_request(item) for item in reserved.child("devices").items()),
    ]
    return ResourceReservations(
        cpu_millis=reserved.child("cpus").as_optional_cpu_millis() or 0,
        memory_bytes=(memory if memory is not None else legacy_memory) or 0,
        pids=max(pids or service.child("pids_limit").as_optional_int() or 0, 0),
        gpu=_sum_gpu_requests(
            [request for request in requests if _GPU_CAPABILITY in request.capabilities]
        ),
        generic=_convert_generic_resources(reserved.child("generic_resources")),
        devices=tuple(requests),
    )


def _convert_device_request(cursor: ConfigCursor, *, is_gpu: bool = False) -> DeviceRequest:
    ids = cursor.child("device_ids").as_strings()
    capabilities = cursor.child("capabilities").as_strings()
    if is_gpu and _GPU_CAPABILITY not in capabilities:
        capabilities = (_GPU_CAPABILITY, *capabilities)
    if not capabilities:
        cursor.report_deploy_error("has no capability", "add capabilities: [gpu]")
    count = _parse_device_count(cursor.child("count"), has_ids=bool(ids))
    return DeviceRequest(
        driver=cursor.child("driver").as_str(),
        count=count,
        device_ids=ids,
        capabilities=capabilities,
        options=cursor.child("options").as_string_map(),
    )


def _parse_device_count(cursor: ConfigCursor, *, has_ids: bool) -> int:
    """Return how many devices; -1 is all of them."""
    count = -1 if cursor.as_str() == "all" else cursor.as_optional_int()
    if has_ids:
        if count is not None and count > 0:
            cursor.report_deploy_error(
                "count and device_ids cannot be combined", "keep one of them"
            )
        return 0
    if count is None:
        return -1  # the specification: without a number, all of them
    if count < 1 and count != -1:
        cursor.report_deploy_error(f"{count} is not a number of devices", "write 1 or more, or all")
        return 1
    return count


def _sum_gpu_requests(requests: list[DeviceRequest]) -> GpuRequest | None:
    """Return how many GPUs placement reserves; for "all", a node must have one free."""
    counts = [len(request.device_ids) or max(request.count, 1) for request in requests]
    return GpuRequest(count=sum(counts)) if counts else None


def _convert_generic_resources(cursor: ConfigCursor) -> tuple[GenericResource, ...]:
    result: dict[str, int] = {}
    for item in cursor.items():
        spec = item.child("discrete_resource_spec")
        kind, quantity = spec.child("kind").as_str(), spec.child("value").as_int()
        if not kind:
            item.report_deploy_error(
                "has no kind", "add discrete_resource_spec: {kind: …, value: …}"
            )
        elif quantity < 1:
            spec.child("value").report_deploy_error(
                f"{quantity} is not a quantity", "write 1 or more"
            )
        else:
            result[kind] = result.get(kind, 0) + quantity
    return tuple(GenericResource(kind, quantity) for kind, quantity in sorted(result.items()))
