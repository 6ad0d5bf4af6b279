"""Pins a write's new data to the node that has it already, and warns of each empty start.

Services that share data run on one node, so their volumes and paths are decided together. Stored
pins and constraints limit the choice. Within that, a database outweighs other written files, and
those outweigh files that are only read.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import Final, TypeAlias

from dray.cluster.compose_names import format_displaced_name
from dray.cluster.directories import is_directory_key
from dray.cluster.notices import Notice, NoticeKind, format_notices
from dray.cluster.upgrade_rules import format_names
from dray.data.databases import (
    guess_engine,
    identify_server,
    locate_database,
    serves_database_files,
)
from dray.errors import DrayError, FailedPrecondition
from dray.model import JOB_KINDS, Availability, ServiceKey, ServiceRecord, ServiceSpec
from dray.names import NodeId
from dray.scheduler.features.volumes.core.inventory.relocations import (
    describe_misplaced_database,
    has_anonymous_database,
)
from dray.scheduler.features.volumes.core.inventory.search import (
    VOLUME_DIRECTORY,
    DataSearch,
    DataUse,
    is_database_mount,
)
from dray.scheduler.features.volumes.core.inventory.unchecked_nodes import (
    find_reason_to_wait,
    find_unchecked_path,
)
from dray.scheduler.planning.placement.eligibility import ineligibility_reason, may_be_eligible
from dray.scheduler.planning.reconcile.data.copies import (
    pinned_node_name,
    stale_copy_on,
    volume_display_name,
)
from dray.scheduler.planning.reconcile.data.database_servers import is_active
from dray.scheduler.planning.reconcile.data.places import (
    explain_foreign_pool,
    is_inside,
    list_volumes_in_place,
)
from dray.scheduler.planning.reconcile.data.users import DataMount, list_data_mounts, list_tasks
from dray.scheduler.store.core.records import VolumePin
from dray.scheduler.store.core.snapshot import Snapshot, VolumeKey
from dray.templates.swarm import REPLICA_VOLUME_SUFFIX, could_expand_to, has_placeholders
from dray.units import format_size
from dray.views import DataEntry, DataInventory, DataWriter
from dray.views.text import join_truncated

_COPIES_SHOWN_MAX: Final = 5
_ORPHANS_SHOWN_MAX: Final = 3
_CONSTRAINT: Final = "`deploy.placement.constraints: [node.hostname == NAME]`"
_Copies: TypeAlias = Mapping[NodeId, DataEntry]


@dataclass(slots=True)
class Adoption:
    """What the inventories add to a write.

    Attributes:
        obstacles: Refusals that a change on a node can end; a dry run only warns of them.
    """

    pins: dict[VolumeKey, VolumePin] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    obstacles: list[DrayError] = field(default_factory=list)


def decide_adoption(
    snapshot: Snapshot, search: DataSearch, inventories: Sequence[DataInventory], now_unix_s: float
) -> Adoption:
    """Return the pins and warnings for a write; `snapshot` is its result.

    Raises:
        FailedPrecondition: The user must choose the node of a database.
    """
    return _Decision(snapshot, search, inventories, now_unix_s).decide()


class _Decision:
    """The decision about one write."""

    def __init__(
        self,
        snapshot: Snapshot,
        search: DataSearch,
        inventories: Sequence[DataInventory],
        now_unix_s: float,
    ) -> None:
        self._snapshot = snapshot
        self._search = search
        self._now_unix_s = now_unix_s
        self._takeover = snapshot.takeovers.get(search.project)
        self._result = Adoption()
        self._unfound: set[str] = set()
        self._notes: list[str] = []
        ids = snapshot.node_names
        self._inventories = {ids[item.node]: item for item in inventories if item.node in ids}
        self._entries: dict[str, dict[NodeId, DataEntry]] = {}
        for node_id, inventory in self._inventories.items():
            for entry in inventory.entries:
                self._entries.setdefault(entry.name, {})[node_id] = entry
        self._unasked_names = self._entries.keys() - search.build_query().names
        self._pins_of_others: dict[str, list[VolumePin]] = {}
        for pin in snapshot.volume_pins.values():
            if pin.project != search.project and not (pin.is_removed or pin.export):
                self._pins_of_others.setdefault(pin.volume.rstrip("/"), []).append(pin)

    def decide(self) -> Adoption:
        wanted = {id(use) for use in self._search.wanted}
        for group in _group_by_node([use for use in self._search.uses if self._is_local(use)]):
            if uses := [use for use in group if id(use) in wanted]:
                self._decide_group(group, sorted(uses, key=self._weigh, reverse=True))
        anonymous = []
        for record in self._search.new_services:
            if not (self._takeover and self._takeover.is_running):  # it brings all of their data
                self._check_compose_directories(record)
                self._check_compose_on_shares(record)
                leftovers = list(self._list_compose_leftovers(record))
                self._result.warnings += leftovers or self._list_orphans(record)
            if has_anonymous_database(record.spec):
                text = (
                    f"{record.spec.name} keeps its database in an anonymous volume, which stays "
                    "behind after a rename: mount a named volume"
                )
                anonymous.append(Notice(NoticeKind.ANONYMOUS_DATABASE, record.spec.name, text))
        self._result.warnings += format_notices(anonymous, is_labelled=False)
        for mount in self._search.volume_binds:
            self._check_volume_bind(mount)
        self._result.warnings += self._list_unasked_nodes()
        self._result.warnings += self._notes  # last, as the list may be cut
        return replace(self._result, warnings=list(dict.fromkeys(self._result.warnings)))

    def _decide_group(self, group: Sequence[DataUse], uses: Sequence[DataUse]) -> None:
        allowed = nodes = self._list_allowed_nodes(group)
        if not allowed:  # the planner explains that
            for use in uses:
                self._result.warnings += self._list_other_choices(use)
            return
        deciding: _Copies = {}
        for use in (use for use in uses if use.pin is None):
            copies = self._list_best_copies(use, allowed)
            if self._is_database(use) and not use.is_on_each_node and len(allowed) > 1:
                self._check_unambiguous(use, copies, allowed, nodes)
            fitting = {node_id: entry for node_id, entry in copies.items() if node_id in nodes}
            if len(fitting) == 1 or (fitting and self._needs_choice(use, fitting, nodes)):
                nodes, deciding = set(fitting), deciding or fitting
        if deciding:
            nodes = {max(sorted(nodes), key=lambda node_id: deciding[node_id].modified_unix_s)}
        has_choice = len(allowed) > 1
        for use in uses:
            is_unfound = self._is_unfound_external(use, nodes)
            if is_unfound and not any(map(self._find_problem, nodes)):
                self._report_missing_external(use)
                continue
            if is_unfound and has_choice:
                self._wait_for_silent_node(use, nodes)
            self._conclude(use, nodes, has_choice=has_choice)

    def _wait_for_silent_node(self, use: DataUse, nodes: Collection[NodeId]) -> None:
        """Hold the write back for data that was not found, or else warn of unchecked nodes."""
        if wait := find_reason_to_wait(self._snapshot, use, nodes, self._inventories):
            self._result.obstacles.append(wait)
        else:
            self._unfound.add(use.name)

    def _conclude(self, use: DataUse, nodes: Collection[NodeId], *, has_choice: bool) -> None:
        """Record the pin, the obstacles and the warnings of data that is used on one of `nodes`."""
        copies, service = self._list_copies(use.name), use.mount.service.service
        node_id = next(iter(nodes)) if len(nodes) == 1 else None
        if node_id and (entry := self._entries.get(use.name, {}).get(node_id)):
            node = self._snapshot.nodes[node_id].name
            spec, mount = use.mount.record.spec, use.mount.mount
            if misplaced := describe_misplaced_database(spec, mount, entry.database_directory):
                self._result.warnings.append(misplaced)
            if use.pin is None and (entry.has_content or use.is_external):
                self._pin(use, node_id)
                if entry.has_content and use.mount.is_written and not misplaced:
                    found = f"{_label(use.name)} on {self._describe({node_id: entry})}"
                    self._notes.append(f"note: {service} uses the existing data in {found}")
            entry = self._omit_taken_over(entry)
            if use.mount.is_written:
                self._check_compose_predecessor(use.mount, entry, node)
            if self._is_database(use):
                self._result.obstacles += _list_rival_servers(use, entry, node)
                self._result.obstacles += self._list_rival_tasks(use, entry, node)
                self._notes += _list_stopped_servers(entry, node)
        if not use.mount.is_written or use.is_on_each_node or (use.pin and use.pin.stale_copies):
            return
        databases = {other: entry for other, entry in copies.items() if entry.database}
        copies = databases or copies
        if not copies.keys().isdisjoint(nodes):
            if node_id and has_choice and len(copies) > 1:
                self._result.warnings.append(
                    f"{service} uses {_label(use.name)} on {self._snapshot.nodes[node_id].name}; "
                    f"it exists on {self._describe(copies)}"
                )
            return
        if use.pin is None and has_choice and not use.is_external:
            self._wait_for_silent_node(use, nodes)
        if any(self._find_problem(other) for other in nodes) and not has_choice:
            return  # its node may have the data
        for name in (use.name, *use.earlier_names):
            if older := self._list_copies(name):
                where = f" on {self._snapshot.nodes[node_id].name}" if node_id else ""
                self._result.warnings.append(
                    f"{service} starts empty{where}: {use.mount.mount.target} does not get the "
                    f"data in {_label(name)} on {self._describe(older)}"
                )
        self._result.warnings += self._list_renamed(use)

    def _list_renamed(self, use: DataUse) -> Iterator[str]:
        """Yield a warning if removed projects, of dray or Compose, had data of the same name."""
        names, suffix = set(use.left_behind), use.name.removeprefix(use.key.project)
        if use.pin is None and suffix.startswith("_") and is_database_mount(use.mount):
            names.update(
                name
                for name in self._unasked_names
                if name.endswith(suffix)
                and not any(e.writers for e in self._entries[name].values())
            )
        newest_first = sorted(
            (-max(e.modified_unix_s for e in copies.values()), name, self._describe(copies))
            for name in names
            if (copies := self._list_copies(name))
        )
        if places := [f"{_label(name)} on {where}" for _, name, where in newest_first]:
            yield (
                f"{use.mount.service.service} starts with new data at {use.mount.mount.target}. "
                "If its project was renamed, the earlier data may be in "
                f"{join_truncated(places, _ORPHANS_SHOWN_MAX)}. To keep it, "
                f"{self._explain_reuse(use, newest_first[0][1])}"
            )

    def _explain_reuse(self, use: DataUse, name: str) -> str:
        """Return how a service gets the data that a removed project has left under a name."""
        source, pins = use.mount.mount.source, self._pins_of_others.get(name)
        if name.startswith("/") or use.mount.volume is None:
            return f"mount {name} instead"
        # A directory has no `name:` in a file, and a pool keeps a volume for one project only.
        if pins and (
            is_directory_key(source)
            or explain_foreign_pool(self._snapshot, VolumeKey(use.key.project, name))
        ):
            new = shlex.quote(f"{use.key.project}/{use.name if use.slot else source}")
            return (
                f"stop {use.mount.service.service}, and run as root `dray volume cp -a "
                f"{pins[0].project}/{name}:/. DIR` and `dray volume cp -a DIR/. {new}:/`"
            )
        if use.slot and pins:
            name = pins[0].project + use.mount.name.removeprefix(use.key.project)
            name = name.removesuffix(REPLICA_VOLUME_SUFFIX)
        value = f"'{name}'" if has_placeholders(name) else name
        return f"deploy with `name: {value}` under volumes.{source}"

    def _omit_taken_over(self, entry: DataEntry) -> DataEntry:
        """Return an entry without the containers that a takeover stops, or has stopped for good."""
        takeover = self._takeover
        if takeover is None or not takeover.keeps_containers:
            return entry
        names = {container.name for container in takeover.containers}
        names |= {format_displaced_name(c.name, c.container_id) for c in takeover.containers}
        writers = (
            writer
            for writer in entry.writers
            if writer.is_task
            or writer.container not in names
            or (writer.is_running and not takeover.is_running)
        )
        return replace(entry, writers=tuple(writers))

    def _is_unfound_external(self, use: DataUse, nodes: Collection[NodeId]) -> bool:
        """Return whether none of some nodes reports an external volume that no project creates."""
        if not use.is_external or use.pin or use.name in self._pins_of_others:
            return False
        entries = self._entries.get(use.name, {})
        if any(node_id in entries for node_id in nodes):
            return False
        declared = (v for record in self._snapshot.projects.values() for v in record.spec.volumes)
        return not any(not v.external and could_expand_to(v.name, use.name) for v in declared)

    def _report_missing_external(self, use: DataUse) -> None:
        service = use.mount.service.service
        message = f"{service} needs the external volume {use.name}, which "
        if entries := self._entries.get(use.name):
            message += f"is only on {self._describe(entries)}, where {service} cannot run"
            hint = f"let it run there; `dray volume cp {use.name}:/. DIR` copies the files"
        elif use.mount.volume is not None and use.mount.volume.is_on_demand:
            return
        else:
            message += "no node has"
            hint = f"correct its name, or run `docker volume create {use.name}` on a node"
        tasks = (task for share in self._snapshot.assignments.values() for task in share.tasks)
        if entries or any(task.slot.service_key == use.mount.service for task in tasks):
            self._refuse(use.mount, message, hint)
        else:  # nothing stops for it, and a script may create the volume next
            self._result.warnings.append(f"{message}: {hint}")

    def _check_volume_bind(self, mount: DataMount) -> None:
        """Refuse a bind mount of a database's volume, unless constraints keep it on that node."""
        spec, copies = mount.record.spec, self._list_copies(mount.name)
        allowed = {node_id for node_id in self._snapshot.nodes if self._is_eligible(spec, node_id)}
        if len(allowed) == 1 and (not copies or allowed <= copies.keys()):
            return
        message = f"{spec.name} may start empty: dray does not track {mount.name}"
        message += f", which has data on {self._describe(copies)}" if copies else ""
        volume = VOLUME_DIRECTORY.sub(r"\1", mount.name)
        hint = f"mount a volume with `name: {volume}` instead"
        if len(allowed) > 1 and any(entry.database for entry in copies.values()):
            self._refuse(mount, message, hint)
        else:
            self._result.warnings.append(f"{message}; {hint}")

    def _refuse(self, mount: DataMount, message: str, hint: str) -> None:
        context = {"field": f"services.{mount.service.service}"}
        self._result.obstacles.append(FailedPrecondition(message, hint=hint, context=context))

    def _list_other_choices(self, use: DataUse) -> Iterator[str]:
        """Yield how to switch to the copy that a service's constraints seem to mean."""
        pin, spec = use.pin, use.mount.record.spec
        if pin is None or use.is_external or not self._is_leaving(use.mount.service, pin.node_id):
            return
        for node_id, entry in self._list_copies(use.name).items():
            if self._is_eligible(spec, node_id):
                yield (
                    f"{spec.name} keeps {_label(use.name)} on "
                    f"{pinned_node_name(self._snapshot, pin)}. To use the copy on "
                    f"{self._describe({node_id: entry})} instead, stop {spec.name}, and run "
                    f"`dray volume failover {volume_display_name(self._snapshot, pin)} --from "
                    f"{self._snapshot.nodes[node_id].name}`"
                )

    def _list_rival_tasks(
        self, use: DataUse, entry: DataEntry, node: str
    ) -> Iterator[FailedPrecondition]:
        """Yield the servers of other projects on the same files, under whatever name."""
        spec = use.mount.record.spec
        directory = "" if spec.mode.kind in JOB_KINDS else _locate_server(use)
        for writer in entry.writers if directory else ():
            other = self._snapshot.services.get(ServiceKey(writer.project, writer.service))
            if not writer.is_task or other is None or other.project == use.key.project:
                continue
            if is_active(other) and writer.server_directory == directory:
                name = f"{writer.project}/{writer.service}"
                yield FailedPrecondition(
                    f"{use.key.project}/{spec.name} and {name} would both run a database server "
                    f"on {_label(use.name)} of {node}, and corrupt its data",
                    hint=f"give each its own volume, or `dray stop {name}` first",
                    context={"field": f"services.{spec.name}"},
                )

    def _pin(self, use: DataUse, node_id: NodeId) -> None:
        self._result.pins[use.key] = VolumePin(
            use.key.project,
            use.key.volume,
            node_id,
            self._now_unix_s,
            node_name=self._snapshot.nodes[node_id].name,
            is_external=use.is_external,
        )

    def _list_allowed_nodes(self, group: Sequence[DataUse]) -> set[NodeId]:
        """Return the nodes that pins, running tasks and constraints leave to a group."""
        snapshot = self._snapshot
        nodes = {use.pin.node_id for use in group if use.pin and not use.pin.is_removed}
        for use in () if nodes else group:  # an external volume may be in use without a pin
            tasks = list_tasks(snapshot, use.key) if use.name in self._entries else ()
            nodes |= {
                node_id
                for node_id, task in tasks
                if task.slot.project == use.key.project
                and use.slot in (0, task.slot.slot)
                and not (use.is_external and self._is_leaving(task.slot.service_key, node_id))
                and (node_id in self._entries[use.name] or self._find_problem(node_id))
            }
        if len(nodes) > 1:
            return set()
        if not nodes:
            paths = {use.name for use in group if use.is_on_each_node}
            siblings = (use for use in (self._search.uses if paths else ()) if use.name in paths)
            pins = (use.pin or self._result.pins.get(use.key) for use in siblings)
            nodes = snapshot.nodes.keys() - {pin.node_id for pin in pins if pin}
        specs = {use.mount.service: use.mount.record.spec for use in group}.values()
        registered = nodes & snapshot.nodes.keys()
        return {node for node in registered if all(self._is_eligible(s, node) for s in specs)}

    def _is_leaving(self, service: ServiceKey, node_id: NodeId) -> bool:
        """Return whether a service's constraints now exclude a node that runs it."""
        record, node = self._snapshot.services.get(service), self._snapshot.nodes.get(node_id)
        return bool(record and node and not may_be_eligible(record.spec, replace(node, taints=())))

    def _is_eligible(self, spec: ServiceSpec, node_id: NodeId) -> bool:
        if self._takeover and self._takeover.is_running:
            return node_id == self._takeover.node_id
        record, inventory = self._snapshot.nodes[node_id], self._inventories.get(node_id)
        if inventory is None or inventory.info is None:
            return may_be_eligible(spec, record)
        return not ineligibility_reason(spec, record, inventory.info, has_task=False)

    def _is_local(self, use: DataUse) -> bool:
        is_remote = any(entry.is_remote for entry in self._entries.get(use.name, {}).values())
        return not is_remote and not (use.pin and use.pin.export)

    def _is_database(self, use: DataUse) -> bool:
        has_files = any(entry.database for entry in self._list_copies(use.name).values())
        return use.mount.is_written and (has_files or is_database_mount(use.mount))

    def _weigh(self, use: DataUse) -> tuple[bool, bool, bool]:
        return bool(self._list_copies(use.name)), self._is_database(use), use.mount.is_written

    def _list_copies(self, name: str) -> dict[NodeId, DataEntry]:
        entries = self._entries.get(name, {})
        return {node_id: entry for node_id, entry in entries.items() if entry.has_content}

    def _list_best_copies(self, use: DataUse, allowed: Collection[NodeId]) -> _Copies:
        """Return the copies that a service might be meant to use."""
        snapshot, pins = self._snapshot, self._pins_of_others.get(use.key.volume.rstrip("/"), ())
        entries = {n: e for n, e in self._entries.get(use.name, {}).items() if n in allowed}
        copies = {node_id: entry for node_id, entry in entries.items() if entry.has_content}
        in_place = list_volumes_in_place(snapshot, use.name) if use.name.startswith("/") else []
        if shared := {pin.node_id for pin in in_place if is_inside(use.name, pin.host_path)} & set(
            allowed
        ):
            # Another project writes there, even if the directory is still empty.
            return {
                node_id: entries.get(node_id, DataEntry(use.name)) for node_id in shared
            } | copies
        current = {pin.node_id for pin in pins} & copies.keys()
        for node_id in copies.keys() - current if current else ():
            if use.is_on_each_node or any(stale_copy_on(snapshot, pin, node_id) for pin in pins):
                del copies[node_id]
        if copies and use.mount.is_written:
            return {node_id: entry for node_id, entry in copies.items() if entry.database} or copies
        # Nothing is lost without these, so they keep no service waiting for a drained node.
        return {
            node_id: entry
            for node_id, entry in (copies or (entries if use.is_external else {})).items()
            if snapshot.nodes[node_id].availability is Availability.ACTIVE
        }

    def _needs_choice(self, use: DataUse, copies: _Copies, nodes: Collection[NodeId]) -> bool:
        """Return whether one of several copies must be chosen here, instead of by placement."""
        is_on_all = all(node_id in copies or self._find_problem(node_id) for node_id in nodes)
        if use.is_external:
            is_single = use.mount.record.spec.mode.replicas == 1
            return is_single and (self._is_database(use) or not is_on_all)
        return use.mount.is_written and not (is_on_all and use.name.startswith("/"))

    def _check_unambiguous(
        self, use: DataUse, copies: _Copies, allowed: Collection[NodeId], nodes: Collection[NodeId]
    ) -> None:
        copies = {node_id: entry for node_id, entry in copies.items() if entry.has_content}
        service, label = use.mount.service.service, _label(use.name)
        unasked = [
            pin
            for pin in self._pins_of_others.get(use.key.volume.rstrip("/"), ())
            if pin.node_id in allowed
            and pin.node_id not in copies
            and self._find_problem(pin.node_id)
        ]
        hint = f"choose the node of {service} with {_CONSTRAINT}"
        if len(copies) > 1:
            message = f"{label} has a database on several nodes: {self._describe(copies)}"
        elif copies and copies.keys().isdisjoint(nodes):
            message = f"{label} has a database on {self._describe(copies)}, but other data that "
            message += f"{service} needs is on another node"
        elif unasked:
            node_id = unasked[0].node_id
            message = f"{label} was last used on {self._snapshot.nodes[node_id].name}, which "
            message += f"cannot be checked: {self._find_problem(node_id)}"
            hint = f"try again when it responds, or {hint}"
        else:
            return
        raise FailedPrecondition(message, hint=hint, context={"field": f"services.{service}"})

    def _find_problem(self, node_id: NodeId) -> str:
        inventory = self._inventories.get(node_id)
        return "it was not asked" if inventory is None else inventory.problem

    def _list_unasked_nodes(self) -> Iterator[str]:
        names_by_problem: dict[str, list[str]] = {}
        for node_id, record in self._snapshot.nodes.items() if self._unfound else ():
            if problem := self._find_problem(node_id):
                names_by_problem.setdefault(problem, []).append(record.name)
        data = format_names([_label(name) for name in sorted(self._unfound)])
        for problem, names in sorted(names_by_problem.items())[:_COPIES_SHOWN_MAX]:
            yield (
                f"{data} may start empty: {format_names(sorted(names))} could not be checked for "
                f"existing data ({problem})"
            )

    def _check_compose_directories(self, record: ServiceRecord) -> None:
        """Refuse a service while its Compose container has data where it mounts a local path.

        It would start without that data, and its volume would then be in the way of an import.
        """
        project, service = record.project, record.spec.name
        mounts = {
            (project, service, posixpath.normpath(mount.mount.target)): mount
            for mount in list_data_mounts(self._snapshot, record)
            if is_directory_key(mount.mount.source)
        }
        for data in mounts.values():
            pin = self._snapshot.volume_pins.get(VolumeKey(project, data.name))
            if pin and (wait := find_unchecked_path(self._snapshot, pin, self._inventories)):
                self._result.obstacles.append(wait)
        for path in sorted(name for name in self._entries if mounts and name.startswith("/")):
            for node_id, entry in self._list_copies(path).items():
                for writer in (w for w in entry.writers if w.is_running and not w.is_task):
                    target = posixpath.normpath(writer.target)
                    if mount := mounts.get((writer.project, writer.service, target)):
                        self._refuse(
                            mount,
                            f"{service} already runs under Compose as {writer.container}, with the "
                            f"data of {mount.mount.source} in {path} on "
                            f"{self._describe({node_id: entry})}",
                            f"`dray import compose {project}` takes the project over with its "
                            "data. A second, empty copy needs a checkout of its own and another "
                            "project name: `dray up -p NAME`",
                        )

    def _check_compose_on_shares(self, record: ServiceRecord) -> None:
        """Refuse a service while its Compose container writes to its share, from whichever node."""
        for mount in list_data_mounts(self._snapshot, record):
            for node_id, entry in self._entries.get(mount.expand(1), {}).items():
                if mount.is_written and entry.is_remote:
                    node = self._snapshot.nodes[node_id].name
                    self._check_compose_predecessor(mount, self._omit_taken_over(entry), node)

    def _check_compose_predecessor(self, mount: DataMount, entry: DataEntry, node: str) -> None:
        """Refuse a service while its Compose container writes to the same data."""
        for writer in entry.writers:
            if _is_compose_predecessor(writer, mount.record):
                self._refuse(
                    mount,
                    f"container {writer.container} on {node} still writes to "
                    f"{_label(entry.name)}, and {writer.service} would be a second writer",
                    "`dray import compose` takes the running project over; or "
                    + _suggest_removal(writer),
                )

    def _list_compose_leftovers(self, record: ServiceRecord) -> Iterator[str]:
        """Yield a warning for the data of a service's Compose container that it does not mount."""
        service, mounts = record.spec.name, list_data_mounts(self._snapshot, record)
        mounted = {posixpath.normpath(mount.expand(1)) for mount in mounts}
        filled = {
            posixpath.normpath(mount.mount.target)
            for mount in mounts
            if self._list_copies(mount.expand(1))
        }
        for name in sorted(self._entries.keys() - mounted):
            for node_id, entry in self._list_copies(name).items():
                for writer in entry.writers:
                    is_same = (writer.project, writer.service) == (record.project, service)
                    # Other files of a host may have become configs.
                    is_data = (
                        entry.database
                        or not name.startswith("/")
                        or any(mount.mount.target == writer.target for mount in mounts)
                    )
                    if is_same and is_data and not writer.is_task and writer.target not in filled:
                        fix = "that path" if name.startswith("/") else "a volume with that `name:`"
                        yield (
                            f"{service} starts empty at {writer.target}: container "
                            f"{writer.container} has that data in {_label(name)} on "
                            f"{self._describe({node_id: entry})}. To keep it, mount {fix}"
                        )

    def _list_orphans(self, record: ServiceRecord) -> Iterator[str]:
        """Yield a warning if a new database starts beside one whose container was removed."""
        service, container = record.spec.name, record.spec.task.container
        uses = [use for use in self._search.uses if use.mount.service.service == service]
        if not serves_database_files(container) or any(
            (use.pin and is_database_mount(use.mount))
            or any(entry.database for entry in self._list_copies(use.name).values())
            for use in uses
        ):
            return
        engine = guess_engine(container)
        project = record.project
        suffixes = tuple(
            use.name.removeprefix(project)
            for use in self._search.wanted
            if use.name.startswith(f"{project}_")
        )
        orphans = [
            (-entry.modified_unix_s, f"{name} on {self._describe({node_id: entry})}")
            for name in self._unasked_names
            if not name.endswith(suffixes)  # `_list_renamed` has those
            for node_id, entry in self._list_copies(name).items()
            if engine
            and entry.database == engine
            and not entry.writers
            and not (entry.project and has_anonymous_database(record.spec))  # it is reused
        ]
        if orphans:
            names = join_truncated([text for _, text in sorted(orphans)], _ORPHANS_SHOWN_MAX)
            yield (
                f"{service} starts without the database that a removed container has left in the "
                f"anonymous volume {names}. To keep it, mount a volume with that `name:` at the "
                "data directory"
            )

    def _describe(self, copies: _Copies) -> str:
        texts = sorted(
            self._snapshot.nodes[node_id].name + _describe_contents(entry)
            for node_id, entry in copies.items()
        )
        more = len(texts) - _COPIES_SHOWN_MAX
        return ", ".join(texts[:_COPIES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")


def _group_by_node(uses: Sequence[DataUse]) -> list[list[DataUse]]:
    """Return the uses in groups that must be on one node."""
    parents: dict[object, object] = {}

    def find_root(item: object) -> object:
        while (parent := parents.setdefault(item, item)) != item:
            parents[item] = parents[parent]
            item = parent
        return item

    sharing = {use.mount.service for use in uses if not use.slot}
    for use in uses:
        tasks = (use.mount.service, 0 if use.mount.service in sharing else use.slot)
        parents[find_root(tasks)] = find_root(use.key)
    groups: dict[object, list[DataUse]] = {}
    for use in uses:
        groups.setdefault(find_root(use.key), []).append(use)
    return list(groups.values())


def _locate_server(use: DataUse) -> str:
    """Return the directory in a mount that a known server runs on; empty: the service is none."""
    container = use.mount.record.spec.task.container
    is_server = identify_server(container) == "database" and is_database_mount(use.mount)
    return locate_database(container, use.mount.mount) if is_server else ""


def _is_compose_predecessor(writer: DataWriter, record: ServiceRecord) -> bool:
    """Return whether a container runs a service under Compose. A job only waits for it."""
    project, service = record.project, record.spec.name
    # Replicas that share their files in a Swarm also share them while they move to dray.
    is_in_swarm = writer.container.startswith(f"{project}_{service}.")
    return (
        writer.is_running
        and (writer.project, writer.service) == (project, service)
        and not (writer.is_task or is_in_swarm or record.spec.mode.kind in JOB_KINDS)
    )


def _suggest_removal(writer: DataWriter) -> str:
    return (
        "remove that container first: `docker compose down` without --volumes, or "
        f"`docker stop {writer.container}` and `docker rm {writer.container}`"
    )


def _list_rival_servers(use: DataUse, entry: DataEntry, node: str) -> Iterator[FailedPrecondition]:
    """Yield the other servers that the node is certain to wait for; only it knows the image."""
    record, directory = use.mount.record, _locate_server(use)
    for writer in entry.writers if directory else ():
        is_rival = writer.is_running and not writer.is_task and writer.server_directory == directory
        if is_rival and not _is_compose_predecessor(writer, record):
            yield FailedPrecondition(
                f"container {writer.container} on {node} uses the database in {_label(use.name)}, "
                f"and {record.spec.name} would corrupt it as a second server",
                hint=_suggest_removal(writer),
                context={"field": f"services.{record.spec.name}"},
            )


def _list_stopped_servers(entry: DataEntry, node: str) -> Iterator[str]:
    for writer in entry.writers:
        if writer.server_directory and not (writer.is_running or writer.is_task):
            yield (
                f"note: the stopped container {writer.container} on {node} takes the database back "
                "if it starts, as after a reboot with `restart: always`: run "
                f"`docker rm {writer.container}`"
            )


def _label(name: str) -> str:
    return name if name.startswith("/") else f"volume {name}"


def _describe_contents(entry: DataEntry) -> str:
    if not 0 < entry.modified_unix_s < 2**33:
        return ""
    size = f"{'at least ' * entry.is_partial}{format_size(entry.size_bytes)}"
    time = datetime.fromtimestamp(entry.modified_unix_s, UTC)
    modified = f"modified {time:%Y-%m-%d %H:%M:%S} UTC"
    return f" ({', '.join(filter(None, (entry.database, size, modified)))})"
