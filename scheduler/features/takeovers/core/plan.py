"""Adapts a project to the containers that Compose runs, so that its tasks continue their work."""

from __future__ import annotations

import graphlib
import re
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from dray.cluster.anonymous_volumes import AnonymousVolumeKey
from dray.cluster.default_addresses import bind_ports, keep_imported_addresses
from dray.cluster.docker_sockets import reaches_docker
from dray.images import imported_reference, is_reference, names_registry, sent_reference
from dray.model import (
    JOB_KINDS,
    ImagePin,
    ProjectSpec,
    PublishedPort,
    PullPolicy,
    ServiceModeKind,
    ServiceSpec,
    VolumeLoss,
    string_map,
)
from dray.names import pre_start_name
from dray.scheduler.features.takeovers.core.comparison import (
    ProjectMounts,
    compare_ports,
    compare_process,
    format_port,
    has_same_image_name,
)
from dray.views import ComposeContainer, ComposeSetup, DirectoryClaim, ServiceTakeover
from dray.views.changed_files import ChangedFiles
from dray.views.text import join_truncated

_STORED_PORTS_MAX: Final = 64  # of a container
_NAMES_SHOWN_MAX: Final = 5
_GENERATED_HOSTNAME_PATTERN: Final = re.compile(r"[0-9a-f]{12}")  # the start of a container's id
_ANONYMOUS_OWNER: Final = "import"  # in a volume's key, in place of the first task's id


@dataclass(slots=True)
class TakeoverPlan:
    """What a takeover deploys and stops.

    Attributes:
        project: The project as it is stored.
        containers: All of Compose's, as `Takeover` has them.
        image_tags: The ids of the images that need a name, by that name.
        hostnames: As in `Takeover`.
        obstacles: Why it cannot be done: data would be left behind, or have two writers.
        differences: What else would change; a user may accept these.
        changed_files: What stays behind in Compose's containers, by their names.
    """

    project: ProjectSpec
    containers: list[ComposeContainer] = field(default_factory=list)
    services: list[ServiceTakeover] = field(default_factory=list)
    completed_jobs: list[str] = field(default_factory=list)
    image_tags: dict[str, str] = field(default_factory=dict)
    hostnames: dict[str, str] = field(default_factory=dict)
    obstacles: list[str] = field(default_factory=list)
    differences: list[str] = field(default_factory=list)
    changed_files: dict[str, ChangedFiles] = field(default_factory=dict)


def plan_takeover(
    project: ProjectSpec,
    containers: Sequence[ComposeContainer],
    built_services: Collection[str],
    directories: Sequence[DirectoryClaim],
    now_unix_s: float,
    *,
    default_address: str = "",
    has_ipv6: bool = False,
) -> TakeoverPlan:
    """Return the plan for a valid project.

    Args:
        containers: Compose's, with their setups.
        directories: The host paths that its local directories stand for.
        default_address: That of the node's ports which name none; empty: all.
        has_ipv6: The cluster's IPv6 is on.
    """
    planner = _Planner(project, built_services, directories, now_unix_s, default_address, has_ipv6)
    return planner.plan([_without_default_bindings(c, default_address) for c in containers])


def _without_default_bindings(container: ComposeContainer, default: str) -> ComposeContainer:
    """Leave out `bound_ports` if the node chooses the same addresses anyway."""
    is_same = all(port.listens_on == default for port in container.bound_ports)
    return replace(container, bound_ports=()) if is_same else container


class _Planner:
    """The plan of one takeover."""

    def __init__(
        self,
        project: ProjectSpec,
        built_services: Collection[str],
        directories: Sequence[DirectoryClaim],
        now_unix_s: float,
        default_address: str,
        has_ipv6: bool,
    ) -> None:
        self._default_address, self._has_ipv6 = default_address, has_ipv6
        self._plan = TakeoverPlan(project)
        self._built_services = frozenset(built_services)
        self._mounts = ProjectMounts(project, directories)
        self._stages = _number_stages(project.services)
        self._lenders = {name for service in project.services for name in service.task.lenders}
        self._now_unix_s = now_unix_s

    def plan(self, containers: Sequence[ComposeContainer]) -> TakeoverPlan:
        plan, project = self._plan, self._plan.project
        groups: dict[str, list[ComposeContainer]] = {}
        for container in sorted(containers, key=lambda c: (not c.is_running, c.number, c.name)):
            groups.setdefault(container.service, []).append(container)
        steps = {  # of `pre_start`; Compose keeps no container of them
            pre_start_name(service.name, number)
            for service in project.services
            for number in range(1, len(service.depends_on) + 1)
            if service.name in groups
        }
        services = []
        for service in sorted(project.services, key=lambda service: service.name):
            if group := groups.pop(service.name, None):
                services.append(self._plan_service(service, group))
            elif service.name in steps or service.dray.schedule:
                services.append(self._plan_without_container(service))
            else:
                plan.services.append(ServiceTakeover(service.name, "has no container; left out"))
        for container in (container for group in groups.values() for container in group):
            self._plan_orphan(container)
        self._check_sharing(containers)
        plan.project = replace(project, services=_without_absent_dependencies(services))
        plan.obstacles = list(dict.fromkeys(plan.obstacles))
        plan.differences = list(dict.fromkeys(plan.differences))
        return plan

    def _plan_service(
        self, service: ServiceSpec, group: Sequence[ComposeContainer]
    ) -> ServiceSpec | None:
        """Return a service as it is deployed; None: it is not."""
        running = [container for container in group if container.is_running]
        spec, outcome = self._choose_replicas(service, group, len(running))
        heirs = (running or group) if spec else ()
        data: list[str] = []
        for slot, container in enumerate(group, 1):
            if slot <= len(heirs):
                container = self._take_over(service, container, slot, data)
            self._keep(container, service)
        if spec is not None:
            spec = self._with_same_image(spec, heirs)
            if len(running) == 1:
                spec = replace(spec, ports=_with_same_numbers(spec.ports, running[0].ports))
            spec = self._with_same_addresses(spec, running)
        ports = bind_ports(spec.ports, self._default_address) if spec and running else ()
        self._plan.services.append(
            ServiceTakeover(
                service.name,
                outcome,
                tuple(container.name for container in group),
                spec.pinned_image.reference if spec else "",
                tuple(dict.fromkeys(data)),
                tuple(dict.fromkeys(map(format_port, ports))),
            )
        )
        return spec

    def _with_same_addresses(
        self, service: ServiceSpec, running: Sequence[ComposeContainer]
    ) -> ServiceSpec:
        """Return a service whose ports stay as open, and as closed, as they are."""
        bound = [port for container in running for port in container.bound_ports]
        # A port without a number would get a different one for each address.
        is_numbered = all(port.published and not port.published_end for port in service.ports)
        has_ipv6 = self._has_ipv6 and is_numbered
        ports = keep_imported_addresses(service.ports, bound, has_ipv6=has_ipv6)
        return replace(service, ports=tuple(ports))

    def _choose_replicas(
        self, service: ServiceSpec, group: Sequence[ComposeContainer], count: int
    ) -> tuple[ServiceSpec | None, str]:
        """Return a service with as many replicas as run, and the words for that."""
        if service.dray.schedule:
            return service, "runs by its schedule"
        if service.mode.kind in JOB_KINDS:
            if count:
                self._plan.obstacles.append(f"{group[0].name} is a job; wait until it has ended")
            if service.mode.kind is ServiceModeKind.REPLICATED_JOB and group[0].has_completed:
                self._plan.completed_jobs.append(service.name)
                return service, "has completed; does not run again"
            return None, "is a job that has not completed; left out"
        if service.mode.kind is ServiceModeKind.GLOBAL:
            return (service, "runs on every node") if count else (None, "is stopped; left out")
        if not count:
            return service.scaled(0), "stays stopped"
        outcome = f"{count} replica{'s' * (count > 1)}"
        if not all(container.is_serving for container in group[:count]):
            outcome += "; failing now, so not waited for"
        return service.scaled(count), outcome

    def _plan_without_container(self, service: ServiceSpec) -> ServiceSpec:
        if service.dray.schedule:
            self._plan.services.append(ServiceTakeover(service.name, "runs by its schedule"))
        else:
            self._plan.completed_jobs.append(service.name)
        return service

    def _plan_orphan(self, container: ComposeContainer) -> None:
        if container.is_running and container.service:
            self._plan.obstacles.append(
                f"{container.name} runs, but the files have no service {container.service}"
            )
        elif container.is_running:
            self._plan.obstacles.append(
                f"{container.name} is from `docker compose run`; wait until it has ended"
            )
        self._keep(container, None)

    def _take_over(
        self, service: ServiceSpec, container: ComposeContainer, slot: int, data: list[str]
    ) -> ComposeContainer:
        """Compare a container with its service; return it with the volumes that are adopted."""
        setup, name = _get_setup(container), service.name
        mounts = self._mounts.compare(service, setup)
        if service.mode.kind not in JOB_KINDS or service.dray.schedule:
            self._plan.obstacles += (f"{name}: {text}" for text in mounts.losses)
        if container.is_running:  # Compose would recreate a stopped one from the file, too
            changes = (*compare_process(service, setup), *compare_ports(service, container))
            self._plan.differences += (f"{name}: {t}" for t in (*changes, *mounts.differences))
        data += mounts.data
        if service.mode.kind not in JOB_KINDS:
            self._plan_hostname(service, container, slot, has_data=bool(mounts.data))
        adopted = dict(mounts.named_volumes)
        for volume, path in mounts.anonymous_volumes.items():
            if service.mode.kind not in JOB_KINDS:  # each task of a job gets new ones
                adopted[volume] = str(AnonymousVolumeKey(name, slot, _ANONYMOUS_OWNER, path))
        return replace(container, adopted_volumes=string_map(adopted))

    def _plan_hostname(
        self, service: ServiceSpec, container: ComposeContainer, slot: int, *, has_data: bool
    ) -> None:
        """Keep a container's host name, under which programs such as RabbitMQ store their data."""
        plan, spec, actual = self._plan, service.task.container, _get_setup(container).hostname
        if not actual or actual == spec.hostname:
            return
        if not spec.hostname and _GENERATED_HOSTNAME_PATTERN.fullmatch(actual):
            # A container that joins this one's network also gets its host name.
            may_name_data = has_data or service.name in self._lenders
            # A program that asks Docker about itself needs the id of its new container.
            if not may_name_data or reaches_docker(spec):
                return
            if service.mode.kind is not ServiceModeKind.GLOBAL:  # its slots are not known yet
                plan.hostnames[f"{service.name}.{slot}"] = actual
                return
        text = f"{service.name}: its host name would change; set `hostname: {actual}` to keep it"
        if has_data:
            plan.obstacles.append(text)
        elif container.is_running:
            plan.differences.append(text)

    def _check_unmounted_databases(
        self, container: ComposeContainer, service: ServiceSpec | None
    ) -> None:
        """Refuse a database in a container itself: no task gets it, and it is removed later."""
        setup, name = _get_setup(container), container.service
        is_job = not name or (service is not None and service.mode.kind in JOB_KINDS)
        if is_job or (service is not None and service.dray.volume_loss is VolumeLoss.ACCEPT):
            return
        opt_out = "set `x-dray.volume_loss: accept`"
        if any(not mount.read_only for mount in setup.mounts):
            opt_out += " for the import only, since that also lets a failover give up its volumes"
        if setup.unmounted_databases:
            paths = join_truncated(setup.unmounted_databases, _NAMES_SHOWN_MAX)
            self._plan.obstacles.append(
                f"{name}: {container.name} has a database outside its mounts, at {paths} (copy it "
                f"out with `docker cp` and mount it, or {opt_out})"
            )
        elif setup.inspection_error:
            self._plan.obstacles.append(
                f"{name}: it is unknown whether {container.name} has a database outside its "
                f"mounts: {setup.inspection_error} (retry, or {opt_out})"
            )

    def _keep(self, container: ComposeContainer, service: ServiceSpec | None) -> None:
        self._check_unmounted_databases(container, service)
        if service is not None and service.mode.kind not in JOB_KINDS:
            files = _get_setup(container).changed_files
            unknown = ChangedFiles(problem="its node has not listed them")
            self._plan.changed_files[container.name] = files or unknown
        stored = replace(container, setup=None, ports=container.ports[:_STORED_PORTS_MAX])
        if service is not None:
            grace_s = service.task.container.stop_grace_s
            stored = replace(stored, stage=self._stages[service.name], stop_grace_s=grace_s)
        self._plan.containers.append(stored)

    def _with_same_image(
        self, service: ServiceSpec, containers: Sequence[ComposeContainer]
    ) -> ServiceSpec:
        """Return a service with the image that its containers run, named as `dray up` would."""
        setup, image = _get_setup(containers[0]), service.task.container.image
        reference, is_built = image.reference, service.name in self._built_services
        lost = f"{service.name}: Docker no longer has the image of {containers[0].name}"
        if not setup.image_id:
            self._plan.obstacles.append(f"{lost} (build or pull {setup.image} again)")
            return service
        if any(_get_setup(c).is_image_lost and c.is_running for c in containers):
            self._plan.differences.append(f"{lost}; it gets the current {setup.image}")
        if len({_get_setup(container).image_id for container in containers}) > 1:
            text = f"its containers run different images; all get that of {containers[0].name}"
            self._plan.differences.append(f"{service.name}: {text}")
        if not is_built and not has_same_image_name(service, setup) and is_reference(setup.image):
            if containers[0].is_running:
                text = f"the file has the image {reference}; it keeps {setup.image}"
                self._plan.differences.append(f"{service.name}: {text}")
            reference = setup.image
        pin, policy = None, PullPolicy.MISSING
        if is_built and not names_registry(reference):
            reference = sent_reference(reference, setup.content_digest)
            self._plan.image_tags[reference] = setup.image_id
        elif "@" in reference:
            policy = image.pull_policy
        elif setup.registry_digest and is_built:
            reference, policy = f"{reference}@{setup.registry_digest}", image.pull_policy
        elif setup.registry_digest and service.takes_pin:
            pin, policy = ImagePin(setup.registry_digest, self._now_unix_s), image.pull_policy
        else:
            reference = imported_reference(reference, setup.image_id)
            self._plan.image_tags[reference] = setup.image_id
        image = replace(image, reference=reference, pull_policy=policy)
        task = replace(service.task, container=replace(service.task.container, image=image))
        return replace(service, task=task, image_pin=pin)

    def _check_sharing(self, containers: Sequence[ComposeContainer]) -> None:
        """Report what containers share with others, and their tasks could not."""
        owners = Counter(
            name for c in self._plan.containers for name, key in c.adopted_volumes if "@" in key
        )
        self._plan.obstacles += (
            f"several containers share the anonymous volume {name}; mount it by that `name:`"
            for name, count in owners.items()
            if count > 1
        )
        running = (container for container in containers if container.is_running)
        if others := sorted({name for c in running for name in _get_setup(c).neighbours}):
            self._plan.differences.append(
                f"{join_truncated(others, _NAMES_SHOWN_MAX)} on the project's Docker networks will "
                "no longer reach its services by name, or be reached, until imported too"
            )


def _get_setup(container: ComposeContainer) -> ComposeSetup:
    return container.setup or ComposeSetup()


def _with_same_numbers(
    ports: Sequence[PublishedPort], actual: Sequence[PublishedPort]
) -> tuple[PublishedPort, ...]:
    """Return the ports with the numbers that Docker has chosen where the file left them open."""
    chosen = {(port.target, port.protocol): port.published for port in actual}
    return tuple(
        replace(port, published=number, published_end=0)
        if (not port.published or port.published_end)
        and port.count == 1
        and (number := chosen.get((port.target, port.protocol)))
        else port
        for port in ports
    )


def _number_stages(services: Sequence[ServiceSpec]) -> dict[str, int]:
    """Return the length of each service's longest chain of dependencies."""
    needs = {
        service.name: {*service.task.lenders, *(other.service for other in service.depends_on)}
        for service in services
    }
    stages: dict[str, int] = {}
    try:
        for name in graphlib.TopologicalSorter(needs).static_order():
            stages[name] = max((stages[other] + 1 for other in needs.get(name, ())), default=0)
    except graphlib.CycleError:  # through a shared namespace; there is no right order
        return dict.fromkeys(needs, 0)
    return stages


def _without_absent_dependencies(services: Sequence[ServiceSpec | None]) -> tuple[ServiceSpec, ...]:
    present = {service.name: service for service in services if service is not None}
    return tuple(
        replace(service, depends_on=tuple(d for d in service.depends_on if d.service in present))
        for service in present.values()
    )
