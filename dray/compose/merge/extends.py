"""Resolves `extends`, by which a service inherits the settings of another."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.compose.canonical.long_syntax import expand_service_syntax
from dray.compose.merge.overlay import (
    deduplicate_service_lists,
    merge_service,
    merge_trees,
    remove_reset_paths,
)
from dray.compose.merge.paths import make_absolute, resolve_service_paths
from dray.compose.parse.tree import (
    LoadAborted,
    MarkedDict,
    UnreadableFile,
    count_characters,
    count_values,
    deep_copy,
)
from dray.compose.schema.structure import describe_value, did_you_mean
from dray.compose.session import LoadSession
from dray.compose.types import KeyPath

EXTENDS_DEPTH_MAX: Final = 50  # services that extend one another in a row


@dataclass(slots=True)
class ServiceFile:
    """A file whose services extend others or are extended.

    Attributes:
        base_directory: What its relative paths are resolved against.
        services: Its services; extended ones are replaced in place.
        reset_paths: Paths that the file tagged `!reset` or `!override`.
        is_main: Whether the file is loaded for itself, and not only to extend its services.
        has_rejected_values: Whether something was rejected in a file that is not a main one.
        expanded_services: Services of such a file whose short syntax and paths are already
            resolved.
    """

    path: str
    base_directory: str
    services: MarkedDict
    reset_paths: list[KeyPath]
    is_main: bool = False
    has_rejected_values: bool = False
    expanded_services: set[str] = field(default_factory=set)


def resolve_extends(
    session: LoadSession, source: ServiceFile, environment: Mapping[str, str]
) -> None:
    """Resolve `extends` in all services of a file, in place.

    Raises:
        LoadAborted: A file cannot be read, or services extend one another in a cycle.
    """
    resolver = _ExtendsResolver(session, environment)
    for name in list(source.services):
        resolver.resolve_service(source, name, ())


class _ExtendsResolver:
    """Extends the services of one file; other files are read once."""

    def __init__(self, session: LoadSession, environment: Mapping[str, str]) -> None:
        self._session = session
        self._environment = environment
        self._files_by_path: dict[str, ServiceFile] = {}

    def resolve_service(
        self, source: ServiceFile, name: str, ancestors: tuple[tuple[str, str], ...]
    ) -> MarkedDict | None:
        """Return a service merged with its base; None if it is empty or not a mapping."""
        service = source.services.get(name)
        if not isinstance(service, MarkedDict):
            return None
        self._expand_and_resolve_paths(source, service, name)
        extends = service.get("extends")
        reference = extends.get("service") if isinstance(extends, MarkedDict) else extends
        file = extends.get("file") if isinstance(extends, MarkedDict) else None
        if not isinstance(reference, str) or not isinstance(file, str | None):
            return service  # nothing to extend, or the structural check reports it
        base = self._resolve_base(source, service, name, reference, file, ancestors)
        service.drop("extends")
        if base is None:
            self._session.problems.suppress_missing_errors_under(("services", name))
            return service
        mark = service.get_mark("extends")
        self._session.charge_size_budget(
            count_values(base), mark, ("services", name, "extends"), count_characters(base)
        )
        copy = deep_copy(base)
        wrapped, services = MarkedDict(None), MarkedDict(None)
        wrapped["services"] = services
        services[name] = copy
        remove_reset_paths(wrapped, source.reset_paths)
        merged = merge_service(copy, service, name, self._session.problems)
        self._prune_rejected(source, name, merged)
        merged.drop("extends")
        merged.mark = service.mark
        source.services[name] = merged
        return merged

    def _resolve_base(
        self,
        source: ServiceFile,
        service: MarkedDict,
        name: str,
        reference: str,
        file: str | None,
        ancestors: tuple[tuple[str, str], ...],
    ) -> MarkedDict | None:
        """Return the base service, with its own `extends` resolved."""
        problems = self._session.problems
        mark = service.get_mark("extends")
        where: KeyPath = ("services", name, "extends")
        current = (source.path, name)
        if current in ancestors or len(ancestors) >= EXTENDS_DEPTH_MAX:
            names = [service_name for _, service_name in (*ancestors, current)]
            message = f"services extend one another more than {EXTENDS_DEPTH_MAX} deep"
            if current in ancestors:
                shown = " -> ".join(names[ancestors.index(current) :])
                message = f"services extend one another in a cycle: {shown}"
            problems.add(mark, where, message)
            raise LoadAborted
        other = source
        if file is not None:
            path = make_absolute(file, source.base_directory, self._session.home)
            if path != source.path or not source.is_main:
                try:
                    other = self._load_base_file(path, service, where)
                except UnreadableFile:
                    return None
        if reference not in other.services:
            hint = did_you_mean(reference, other.services)
            if not problems.is_rejected_or_incomplete(("services", reference)):
                message = f"there is no service {reference!r} in {other.path}"
                problems.add(mark, where, message, hint)
            return None
        base = self.resolve_service(other, reference, (*ancestors, current))
        extended: KeyPath = ("services", reference)
        is_intact = problems.has_no_rejections(extended) and not problems.is_rejected_or_incomplete(
            extended
        )
        if other.has_rejected_values or not is_intact:
            problems.suppress_missing_errors_under(("services", name))
        return base

    def _load_base_file(self, path: str, service: MarkedDict, where: KeyPath) -> ServiceFile:
        """Return a file that is read only to extend its services."""
        cached = self._files_by_path.get(path)
        if cached is not None:
            return cached
        session, mark = self._session, service.get_mark("extends")
        tree = MarkedDict(None)
        resets: list[KeyPath] = []
        is_partial = False
        for document in session.take_documents(path, mark, where):
            root = document.root
            if not isinstance(root, MarkedDict):
                session.problems.add(
                    (path, 1, 1), "", f"must be a mapping, not {describe_value(root)}"
                )
                raise UnreadableFile
            if session.request.interpolate:
                session.interpolate(root, self._environment)
                is_partial |= session.problems.prune_rejected(root, is_other=True)
            remove_reset_paths(tree, document.reset_paths)
            tree = merge_trees(tree, root, session.problems)
            is_partial |= session.problems.prune_rejected(tree, is_other=True)
            resets += document.reset_paths
        services = tree.get("services")
        if not isinstance(services, MarkedDict):
            session.problems.add(mark, where, f"{path} has no services")
            raise UnreadableFile
        source = ServiceFile(
            path, posixpath.dirname(path), services, resets, has_rejected_values=is_partial
        )
        self._files_by_path[path] = source
        return source

    def _expand_and_resolve_paths(
        self, source: ServiceFile, service: MarkedDict, name: str
    ) -> None:
        """Expand the short syntax and resolve the paths of a service from another file."""
        if source.is_main or name in source.expanded_services:
            return
        source.expanded_services.add(name)
        deduplicate_service_lists(service)
        expand_service_syntax(self._session, service, name)
        self._prune_rejected(source, name, service)
        deduplicate_service_lists(service)
        resolve_service_paths(self._session, service, name, source.base_directory)
        self._prune_rejected(source, name, service)

    def _prune_rejected(self, source: ServiceFile, name: str, service: MarkedDict) -> None:
        """Remove rejected values from a service."""
        wrapped, services = MarkedDict(None), MarkedDict(None)
        wrapped["services"] = services
        services[name] = service
        is_refused = self._session.problems.prune_rejected(wrapped, is_other=not source.is_main)
        source.has_rejected_values |= is_refused and not source.is_main
