"""Validates a project spec: rejects unsupported features and contradictory settings.

Both the loader, which adds file and line, and the API use these rules. They first check for
features that dray does not support, by the loader's table of keys, and settings that no engine
accepts. Then they check for conflicts, such as two services on one port, one name for several
containers, or an address outside its network.
"""

from __future__ import annotations

import ipaddress
import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import chain, pairwise
from typing import Final, NamedTuple, TypeAlias
lazy from urllib.parse import urlsplit

from dray.addresses import static_address_problem
from dray.cluster.port_ranges import expand_ports
from dray.cluster.stop_first import stop_first_reason
from dray.compose.checks.engine import engine_problems
from dray.compose.checks.exposure import (
    PortListeners,
    find_route_conflicts,
    find_sharing_problems,
    route_problem,
)
from dray.compose.checks.network_limits import find_network_limit_problems
from dray.compose.checks.placeholders import find_placeholder_errors
from dray.compose.schema.support import find_unapplied_keys
from dray.compose.schema.xdray_keys import X_DRAY_KEY, suggest_alternative
from dray.data.kinds import classify_volume
from dray.model import (
    GLOBAL_KINDS,
    AffinityTarget,
    EndpointMode,
    MountKind,
    NetworkMode,
    ProjectSpec,
    PublishedPort,
    PublishMode,
    ServiceKey,
    ServiceModeKind,
    ServiceSpec,
    UpdateOrder,
    VolumeSpec,
)
from dray.names import dns_label
from dray.templates.swarm import ValueScope, has_placeholders, value_scope

Config: TypeAlias = dict[str, object]

_VOLUME_NAME_PATTERN: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]+")
_HTTP_URL_PATTERN: Final = re.compile(r"https?://[^\s/@?#]+(/[^\s?#]*)?")
_SUBNET_HINT: Final = "write `ipam: {{config: [{{subnet: 10.5.0.0/24}}]}}` under networks.{0}"

CANARY_STEPS_MAX: Final = 20
CANARY_PAUSE_MAX_S: Final = 2_592_000.0  # 30 days


class ValidationProblem(NamedTuple):
    """Why a project is not accepted.

    Attributes:
        path: What is refused, by Compose's keys; numbers are items of the model's lists.
        message: What is wrong with it.
        hint: What to do; empty: the message says it.
        is_invalid: The file is invalid; otherwise it is valid but unsupported.
    """

    path: tuple[str | int, ...]
    message: str
    hint: str = ""
    is_invalid: bool = False


# ---- unsupported features ------------------------------------------------------------------------


def find_unsupported(project: ProjectSpec) -> Iterator[ValidationProblem]:
    """Yield the settings of a project that this version of dray or Docker does not support.

    The loader finds the same in the file itself; this is for projects that come without one.
    """
    for finding in find_unapplied_keys(_as_compose_keys(project)):
        if finding.is_unsupported:
            yield ValidationProblem(finding.path, finding.message, finding.hint)
    for service in project.services:
        if service.task.container.security.use_api_socket:
            yield ValidationProblem(
                ("services", service.name, "use_api_socket"),
                "is not supported through the API",
                "mount /var/run/docker.sock",
            )
        for path, message, hint in engine_problems(service):
            yield ValidationProblem(("services", service.name, *path), message, hint)


def _as_compose_keys(project: ProjectSpec) -> Config:
    """Return a project's possibly unsupported settings, as Compose keys."""
    return {
        "name": project.name,
        "services": {service.name: _service_compose_keys(service) for service in project.services},
        "networks": {
            network.key: _drop_empty(driver=network.driver, driver_opts=dict(network.driver_opts))
            for network in project.networks
        },
        "configs": {
            config.key: _drop_empty(template_driver=config.template_driver)
            for config in project.configs
        },
        "secrets": {
            secret.key: _drop_empty(
                template_driver=secret.template_driver,
                driver=secret.driver,
                driver_opts=dict(secret.driver_opts),
            )
            for secret in project.secrets
        },
    }


def _service_compose_keys(service: ServiceSpec) -> Config:
    task, container, dray = service.task, service.task.container, service.dray
    security = container.security
    mounts = [{"type": "cluster"} for mount in container.mounts if mount.kind is MountKind.CLUSTER]
    autoscale = None if dray.autoscale is None else {"min": dray.autoscale.replicas_min}
    is_foreign = task.network_mode is NetworkMode.CONTAINER
    return _drop_empty(
        network_mode=f"container:{task.network_mode_target}" if is_foreign else None,
        pid=security.pid_mode,
        ipc=security.ipc_mode,
        uts=security.uts_mode,
        isolation=container.isolation,
        credential_spec=security.credential_spec and {"config": "named"},
        volumes=mounts,
        **{
            X_DRAY_KEY: _drop_empty(
                singleton=dray.singleton, schedule=dray.schedule, autoscale=autoscale
            )
        },
    )


def _drop_empty(**values: object) -> Config:
    """Drop empty values."""
    return {key: value for key, value in values.items() if value not in (None, "", [], {})}


# ---- contradictions ------------------------------------------------------------------------------


def find_contradictions(
    project: ProjectSpec, names: Collection[str] | None
) -> Iterator[ValidationProblem]:
    """Yield every contradiction within and between the services.

    Args:
        names: Services that another one may name; None: any.
    """
    yield from _check_duplicate_names(project)
    yield from _check_volume_names(project)
    for path, (message, hint) in find_placeholder_errors(project):
        yield ValidationProblem(path, message, hint)
    yield from (ValidationProblem(*problem) for problem in find_sharing_problems(project))
    exceeded = [ValidationProblem(*problem) for problem in find_network_limit_problems(project)]
    yield from exceeded or _check_published_ports(project)
    yield from _check_routes(project)
    yield from _check_static_addresses(project)
    local = {volume.key for volume in project.volumes if is_node_local_volume(volume)}
    known = dict.fromkeys(names or ())
    for service in project.services:
        yield from _check_single_instance_settings(service)
        yield from _check_autoscale(service)
        yield from _check_set(service)
        for keys, message, hint in canary_problems(service):
            yield ValidationProblem(
                ("services", service.name, X_DRAY_KEY, *keys), message, hint, is_invalid=True
            )
        yield from _check_replicas_fit_volume_node(service, local)
        yield from _check_network_mode(service)
        if names is not None:
            yield from _check_affinities(service, known)
            yield from _check_auth_services(service, known)


def _describe_multiple_tasks(service: ServiceSpec) -> str:
    """Describe a service's task count if it may exceed one, otherwise return ""."""
    if service.mode.kind in GLOBAL_KINDS:
        return "one task per node"
    return f"{service.replicas_most} replicas" if service.replicas_most > 1 else ""


def _check_volume_names(project: ProjectSpec) -> Iterator[ValidationProblem]:
    """Yield volume names that Docker's local driver rejects; other drivers are not checked."""
    for volume in project.volumes:
        if volume.external or volume.driver not in ("", "local") or has_placeholders(volume.name):
            continue
        if _VOLUME_NAME_PATTERN.fullmatch(volume.name) is None:
            message = f"{volume.name[:100]!r} is not a valid volume name"
            hint = "use two or more letters, digits, '_', '.' and '-', a letter or digit first"
            yield ValidationProblem(("volumes", volume.key, "name"), message, hint)


def _check_duplicate_names(project: ProjectSpec) -> Iterator[ValidationProblem]:
    labels: dict[str, str] = {}
    containers: dict[str, str] = {}
    for service in project.services:
        path = ("services", service.name)
        other = labels.setdefault(dns_label(service.name), service.name)
        if other != service.name:
            yield ValidationProblem(path, f"has the same DNS name as {other}", "rename one of them")
        name = service.task.container_name
        other = containers.setdefault(name, service.name)
        if name and other != service.name:
            yield ValidationProblem((*path, "container_name"), f"{name!r} is also used by {other}")


def _check_published_ports(project: ProjectSpec) -> Iterator[ValidationProblem]:
    # By port, protocol and conflict group: with `mode: host` on both, two services run on
    # different nodes, so such a port conflicts only within its service and with ingress mode.
    taken: defaultdict[tuple[int, str, str | PublishMode | None], PortListeners[str]]
    taken = defaultdict(PortListeners)
    firsts = {port.published for service in project.services for port in service.ports}
    for service in project.services:
        # A port on 0.0.0.0 may have a twin on ::, which serves its IPv6 clients.
        twins = {
            replace(port, host_ip="::")
            for port in service.ports
            if port.host_ip == "0.0.0.0" and port.mode is PublishMode.INGRESS  # noqa: S104 - compared
        }
        entries = ((n, port) for n, port in enumerate(service.ports) if port not in twins)
        for index, port in ((n, p) for n, entry in entries for p in expand_ports([entry], firsts)):
            path = ("services", service.name, "ports", index)
            yield from _check_port_is_publishable(path, port, service)
            if not port.published or port.published_end:
                continue
            key = (port.published, port.protocol.name.lower())
            is_ingress = port.mode is PublishMode.INGRESS
            groups = (None,) if is_ingress else (PublishMode.INGRESS, service.name)
            others = (taken[*key, group].find_conflicts(port.listens_on) for group in groups)
            if clash := next(chain.from_iterable(others), ""):
                owner = "twice by this service" if clash == service.name else f"also by {clash}"
                message = f"port {key[0]}/{key[1]} is published {owner}"
                yield ValidationProblem(path, message, "publish another port")
            for group in (None, PublishMode.INGRESS if is_ingress else service.name):
                taken[*key, group].add(port.listens_on, service.name)


def _check_port_is_publishable(
    path: tuple[str | int, ...], port: PublishedPort, service: ServiceSpec
) -> Iterator[ValidationProblem]:
    if service.task.network_mode is not NetworkMode.CLUSTER:
        mode = service.task.network_mode.name.lower()
        message = f"ports cannot be published with network_mode: {mode}"
        yield ValidationProblem(path, message, "remove one of them")
    elif port.mode is PublishMode.INGRESS and service.endpoint_mode is EndpointMode.DNSRR:
        message = "endpoint_mode: dnsrr has no virtual IP to publish on"
        yield ValidationProblem(path, message, "write mode: host")


def _check_routes(project: ProjectSpec) -> Iterator[ValidationProblem]:
    """Yield routes that conflict, are unreachable, or name a missing certificate."""
    for name, index, message in find_route_conflicts(
        (service.name, service) for service in project.services
    ):
        yield ValidationProblem(
            ("services", name, X_DRAY_KEY, "ingress", index), message, "use another host name"
        )
    secrets = dict.fromkeys(secret.key for secret in project.secrets if not secret.external)
    for service in project.services:
        for index, route in enumerate(service.dray.ingress):
            path = ("services", service.name, X_DRAY_KEY, "ingress", index)
            if problem := route_problem(route):
                yield ValidationProblem(path, *problem)
                continue
            auth = route.forward_auth
            is_own = auth and auth.resolve_service(project.name) == ServiceKey(
                project.name, service.name
            )
            if auth and is_own and auth.port == route.port and auth.path in ("", "/"):
                message = "forward_auth asks the service's own start page, which admits everybody"
                yield ValidationProblem(path, message, "set `path` to a page that needs a login")
            if service.task.network_mode is NetworkMode.NONE:
                yield ValidationProblem(
                    path, "with network_mode: none, the container cannot be reached"
                )
            if route.certificate and route.certificate not in secrets:
                message = f"the project has no secret {route.certificate!r}, or it is external"
                hint = suggest_alternative(route.certificate, secrets) if secrets else ""
                yield ValidationProblem(path, message, hint or "define it under `secrets:`")


def _check_static_addresses(project: ProjectSpec) -> Iterator[ValidationProblem]:
    pools = {
        network.key: [
            (pool.subnet, pool.gateway) for pool in network.ipam_pools if _is_subnet(pool.subnet)
        ]
        for network in project.networks
    }
    # The subnets of an external network are defined elsewhere.
    pools |= {network.key: [("0.0.0.0/0", "")] for network in project.networks if network.external}
    for network in project.networks:
        for index, pool in enumerate(network.ipam_pools):
            if pool.subnet and not _is_subnet(pool.subnet):
                yield ValidationProblem(
                    ("networks", network.key, "ipam", "config", index, "subnet"),
                    f"{pool.subnet!r} is not a subnet",
                    "write it as 10.5.0.0/24",
                )
    taken: dict[str, str] = {}
    for service in project.services:
        task_count = _describe_multiple_tasks(service)
        for attachment in service.task.networks:
            address = attachment.ipv4_address
            if not address:
                continue
            path = ("services", service.name, "networks", attachment.network, "ipv4_address")
            if task_count:
                yield ValidationProblem(
                    path,
                    f"a static address cannot be used with {task_count}",
                    "remove it, or run one replica",
                )
            known = pools.get(attachment.network, [])
            if problem := static_address_problem(address, known):
                yield ValidationProblem(
                    path, problem, "" if known else _SUBNET_HINT.format(attachment.network)
                )
            other = taken.setdefault(address, service.name)
            if other != service.name:
                yield ValidationProblem(path, f"{address} is also used by {other}")


def _is_subnet(text: str) -> bool:
    try:
        ipaddress.ip_network(text)
    except ValueError:
        return False
    return True


def _check_single_instance_settings(service: ServiceSpec) -> Iterator[ValidationProblem]:
    path, task_count = ("services", service.name), _describe_multiple_tasks(service)
    if service.dray.singleton:
        for problem, hint in _singleton_problems(service):
            yield ValidationProblem(
                (*path, X_DRAY_KEY, "singleton"), problem, hint, is_invalid=True
            )
    if task_count and any(attachment.mac_address for attachment in service.task.networks):
        yield ValidationProblem(
            path, f"a mac_address cannot be used with {task_count}", "remove it, or run one replica"
        )


def _is_http_url(url: str) -> bool:
    """Return whether a URL names a host, with a port that exists."""
    try:
        parts = urlsplit(url)
        return bool(_HTTP_URL_PATTERN.fullmatch(url) and parts.hostname) and parts.port != 0
    except ValueError:  # a port beyond 65535, or a bracket that is not closed
        return False


def _check_autoscale(service: ServiceSpec) -> Iterator[ValidationProblem]:
    """Yield the problems with a service's autoscaling settings."""
    autoscale = service.dray.autoscale
    if autoscale is None:
        return
    path = ("services", service.name, X_DRAY_KEY, "autoscale")
    if not 0 <= autoscale.replicas_min <= autoscale.replicas_max or not autoscale.replicas_max:
        message = (
            f"min {autoscale.replicas_min} to max {autoscale.replicas_max} is not a valid range"
        )
        yield ValidationProblem(
            path, message, "write min: 1 and max: 10, for example", is_invalid=True
        )
    elif not autoscale.replicas_min and (autoscale.prometheus or autoscale.queue):
        message = "scaling to zero cannot be combined with prometheus or queue"
        yield ValidationProblem((*path, "min"), message, "write min: 1", is_invalid=True)
    elif not autoscale.replicas_min and not _has_vip(service):
        message = "scaling to zero needs a virtual IP, so that a connection can wake the service"
        yield ValidationProblem((*path, "min"), message, "write min: 1", is_invalid=True)
    if not autoscale.has_target:
        message = "has no target"
        yield ValidationProblem(
            path, message, "write cpu_percent: 70, for example", is_invalid=True
        )
    if autoscale.prometheus is not None and not _is_http_url(autoscale.prometheus.url):
        message = f"{autoscale.prometheus.url[:100]!r} is not an HTTP or HTTPS URL"
        hint = "write it as http://prometheus:9090"
        yield ValidationProblem((*path, "prometheus", "url"), message, hint, is_invalid=True)
    for key in ("prometheus", "queue"):
        metric = getattr(autoscale, key)
        if metric is not None and not 0 < metric.target < math.inf:
            message = f"{metric.target} is not a valid target per replica"
            yield ValidationProblem((*path, key, "target"), message, "write 100", is_invalid=True)
    if autoscale.connections_target and service.task.network_mode is not NetworkMode.CLUSTER:
        mode = service.task.network_mode.name.lower()
        message = f"cannot be counted with network_mode: {mode}"
        yield ValidationProblem(
            (*path, "connections"), message, "remove one of them", is_invalid=True
        )
    if autoscale.requests_target and all(route.users for route in service.dray.ingress):
        message = "cannot be counted: the service has no ingress route without a password"
        hint = 'write x-ports: ["shop.example.com:8000/https"], or `connections` here'
        yield ValidationProblem((*path, "requests"), message, hint, is_invalid=True)
    if autoscale.memory_percent_target and not service.task.memory_share_bytes:
        yield ValidationProblem(
            (*path, "memory_percent"),
            "needs a memory reservation or limit",
            "write deploy.resources.reservations.memory",
            is_invalid=True,
        )


def _has_vip(service: ServiceSpec) -> bool:
    is_on_cluster_network = service.task.network_mode is NetworkMode.CLUSTER
    return is_on_cluster_network and service.endpoint_mode is EndpointMode.VIP


def _singleton_problems(service: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yield a message and hint for each setting that conflicts with `singleton`."""
    mode = service.mode
    if mode.kind in GLOBAL_KINDS:
        yield (
            f"a singleton cannot be {mode.kind.name.lower().replace('_', '-')}",
            "remove deploy.mode",
        )
    elif mode.replicas > 1:
        yield (
            f"a singleton runs one replica, but deploy.replicas is {mode.replicas}",
            "write replicas: 1",
        )
    if service.update.order is UpdateOrder.START_FIRST:
        yield (
            "a singleton must stop first, but deploy.update_config.order is start-first",
            "write order: stop-first",
        )


def is_node_local_volume(volume: VolumeSpec) -> bool:
    """Return whether a volume's data is on the node where it was made, and nowhere else."""
    is_local = classify_volume(volume).pins_service
    return is_local and value_scope(volume.name) is ValueScope.SERVICE


def _check_replicas_fit_volume_node(
    service: ServiceSpec, local: Collection[str]
) -> Iterator[ValidationProblem]:
    """Reject more replicas than `max_replicas_per_node` allows on the node with their volume."""
    limit, replicas = service.placement.replicas_per_node_max, service.replicas_most
    mounted = [m.source for m in service.task.container.mounts if m.kind is MountKind.VOLUME]
    volume = next((source for source in mounted if source in local), "")
    if volume and 0 < limit < replicas and service.mode.kind is ServiceModeKind.REPLICATED:
        yield ValidationProblem(
            ("services", service.name, "deploy", "placement", "max_replicas_per_node"),
            f"the data of volume {volume} is on one node, which can run {limit} of the {replicas} "
            "replicas",
            "remove it, or run fewer replicas",
        )


def _check_network_mode(service: ServiceSpec) -> Iterator[ValidationProblem]:
    mode = service.task.network_mode
    if mode is not NetworkMode.CLUSTER and service.task.networks:
        message = f"the service has network_mode: {mode.name.lower()}"
        yield ValidationProblem(
            ("services", service.name, "networks"), message, "remove one of them"
        )


def _check_auth_services(
    service: ServiceSpec, names: dict[str, None]
) -> Iterator[ValidationProblem]:
    for index, route in enumerate(service.dray.ingress):
        if (auth := route.forward_auth) and "/" not in auth.service and auth.service not in names:
            yield ValidationProblem(
                ("services", service.name, X_DRAY_KEY, "ingress", index),
                f"forward_auth: there is no service {auth.service!r}",
                suggest_alternative(auth.service, names),
            )


def _check_affinities(service: ServiceSpec, names: dict[str, None]) -> Iterator[ValidationProblem]:
    for affinity in service.dray.affinities:
        is_same_project = affinity.target is AffinityTarget.SERVICE and "/" not in affinity.key
        if is_same_project and affinity.key not in names:
            key = "anti_affinity" if affinity.anti else "affinity"
            yield ValidationProblem(
                ("services", service.name, X_DRAY_KEY, key),
                f"there is no service {affinity.key!r}",
                suggest_alternative(affinity.key, names),
                is_invalid=True,
            )


def _check_set(service: ServiceSpec) -> Iterator[ValidationProblem]:
    options, path = service.dray.member_set, ("services", service.name, X_DRAY_KEY, "set")
    if options is None or options.is_denied or service.dray.run:
        return
    if not re.fullmatch(r"[A-Za-z0-9_.-]{0,63}", options.name):
        hint = "use at most 63 letters, digits, dots, hyphens and underscores"
        yield ValidationProblem(path, "is not a valid name", hint, is_invalid=True)
    if service.mode.kind is not ServiceModeKind.REPLICATED or service.dray.schedule:
        hint = "remove it; x-dray.unavailable_max limits the stops of a global service"
        yield ValidationProblem(path, "needs a replicated service", hint, is_invalid=True)
    elif service.dray.canary or service.dray.autoscale:
        message = "cannot be combined with canary, blue_green or autoscale"
        yield ValidationProblem(path, message, "remove one of them", is_invalid=True)


def canary_problems(service: ServiceSpec) -> Iterator[tuple[tuple[str, ...], str, str]]:
    """Yield the key, message and hint of each problem with a service's canary settings."""
    canary = service.dray.canary
    if canary is None:
        return
    key = "blue_green" if canary.is_blue_green else "canary"
    if service.mode.kind is not ServiceModeKind.REPLICATED or service.dray.schedule:
        yield (key,), "only replicated services can be updated this way", "remove it"
    elif service.dray.singleton:
        yield (key,), "a singleton never runs two revisions at once", "remove one of them"
    elif reason := stop_first_reason(service):
        yield (key,), f"two revisions cannot run side by side: {reason}", "remove one of them"
    if len(canary.steps) > CANARY_STEPS_MAX:
        yield (
            (key, "steps"),
            f"has {len(canary.steps)} entries; the limit is {CANARY_STEPS_MAX}",
            "",
        )
    elif any(step >= next_step for step, next_step in pairwise((0, *canary.steps, 101))):
        message = f"{[*canary.steps]} are not increasing numbers from 1 to 100"
        yield (key, "steps"), message, "write [5, 25, 50]"
    if not 1 <= canary.pause_s <= CANARY_PAUSE_MAX_S:
        yield (key, "pause"), "must be between 1s and 30 days", "write 5m"
    if not 0 <= canary.error_percent <= 100:
        yield (key, "error_percent"), "must be between 0 and 100", "write 1"
