"""Resolves `extends`, by which a service inherits the settings of another."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.compose.canonical.long_syntax import expand_service_syntax
from dray.compose.merge.overlay import deduplicate_service_lists, merge, merge_service, reset
from dray.compose.merge.paths import absolute, resolve_service_paths
from dray.compose.parse.tree import Keys, Map, Refused, UnreadableFile, clone, length_of, size_of
from dray.compose.schema.structure import did_you_mean, type_name
from dray.compose.session import Session

__all__ = ["Source", "extend_services"]

CHAIN_MAX: Final = 50  # services that extend one another in a row


@dataclass(slots=True)
class Source:
    """A file whose services extend others or are extended.

    Attributes:
        path: The file.
        folder: What its relative paths are resolved against.
        services: Its services; extended ones are replaced in place.
        resets: Paths that the file tagged `!reset` or `!override`.
        is_main: Whether the file is loaded for itself, and not only to extend its services.
        is_partial: Whether something was rejected in a file that is not a main one.
        ready: Services of such a file whose short syntax and paths are already resolved.
    """

    path: str
    folder: str
    services: Map
    resets: list[Keys]
    is_main: bool = False
    is_partial: bool = False
    ready: set[str] = field(default_factory=set)


def extend_services(session: Session, source: Source, environment: Mapping[str, str]) -> None:
    """Resolve `extends` in all services of a file, in place.

    Raises:
        Refused: A file cannot be read, or services extend one another in a cycle.
    """
    resolver = _ExtendsResolver(session, environment)
    for name in list(source.services):
        resolver.extended(source, name, ())


class _ExtendsResolver:
    """Extends the services of one file; other files are read once."""

    def __init__(self, session: Session, environment: Mapping[str, str]) -> None:
        self._session = session
        self._environment = environment
        self._sources: dict[str, Source] = {}

    def extended(
        self, source: Source, name: str, ancestors: tuple[tuple[str, str], ...]
    ) -> Map | None:
        """Return a service merged with its base; None if it is empty or not a mapping."""
        service = source.services.get(name)
        if not isinstance(service, Map):
            return None
        self._expand_and_resolve_paths(source, service, name)
        extends = service.get("extends")
        reference = extends.get("service") if isinstance(extends, Map) else extends
        file = extends.get("file") if isinstance(extends, Map) else None
        if not isinstance(reference, str) or not isinstance(file, str | None):
            return service  # nothing to extend, or the structural check reports it
        base = self._resolve_base(source, service, name, reference, file, ancestors)
        service.drop("extends")
        if base is None:
            self._session.problems.mark_incomplete(("services", name))
            return service
        mark = service.mark_of("extends")
        self._session.spend(size_of(base), mark, ("services", name, "extends"), length_of(base))
        copy = clone(base)
        wrapped, services = Map(None), Map(None)
        wrapped["services"] = services
        services[name] = copy
        reset(wrapped, source.resets)
        merged = merge_service(copy, service, name, self._session.problems)
        self._prune_rejected(source, name, merged)
        merged.drop("extends")
        merged.mark = service.mark
        source.services[name] = merged
        return merged

    def _resolve_base(
        self,
        source: Source,
        service: Map,
        name: str,
        reference: str,
        file: str | None,
        ancestors: tuple[tuple[str, str], ...],
    ) -> Map | None:
        """Return the base service, with its own `extends` resolved."""
        problems = self._session.problems
        mark = service.mark_of("extends")
        where: Keys = ("services", name, "extends")
        current = (source.path, name)
        if current in ancestors or len(ancestors) >= CHAIN_MAX:
            names = [service_name for _, service_name in (*ancestors, current)]
            message = f"services extend one another more than {CHAIN_MAX} deep"
            if current in ancestors:
                shown = " -> ".join(names[ancestors.index(current) :])
                message = f"services extend one another in a cycle: {shown}"
            problems.add(mark, where, message)
            raise Refused
        other = source
        if file is not None:
            path = absolute(file, source.folder, self._session.home)
            if path != source.path or not source.is_main:
                try:
                    other = self._load_base_file(path, service, where)
                except UnreadableFile:
                    return None
        if reference not in other.services:
            hint = did_you_mean(reference, other.services)
            if not problems.is_lost(("services", reference)):
                message = f"there is no service {reference!r} in {other.path}"
                problems.add(mark, where, message, hint)
            return None
        base = self.extended(other, reference, (*ancestors, current))
        extended: Keys = ("services", reference)
        is_intact = problems.is_whole(extended) and not problems.is_lost(extended)
        if other.is_partial or not is_intact:
            problems.mark_incomplete(("services", name))
        return base

    def _load_base_file(self, path: str, service: Map, where: Keys) -> Source:
        """Return a file that is read only to extend its services."""
        cached = self._sources.get(path)
        if cached is not None:
            return cached
        session, mark = self._session, service.mark_of("extends")
        tree = Map(None)
        resets: list[Keys] = []
        is_partial = False
        for document in session.documents(path, mark, where):
            root = document.root
            if not isinstance(root, Map):
                session.problems.add((path, 1, 1), "", f"must be a mapping, not {type_name(root)}")
                raise UnreadableFile
            if session.request.interpolate:
                session.interpolate(root, self._environment)
                is_partial |= session.problems.settle(root, is_other=True)
            reset(tree, document.resets)
            tree = merge(tree, root, session.problems)
            is_partial |= session.problems.settle(tree, is_other=True)
            resets += document.resets
        services = tree.get("services")
        if not isinstance(services, Map):
            session.problems.add(mark, where, f"{path} has no services")
            raise UnreadableFile
        source = Source(path, posixpath.dirname(path), services, resets, is_partial=is_partial)
        self._sources[path] = source
        return source

    def _expand_and_resolve_paths(self, source: Source, service: Map, name: str) -> None:
        """Expand the short syntax and resolve the paths of a service from another file."""
        if source.is_main or name in source.ready:
            return
        source.ready.add(name)
        deduplicate_service_lists(service)
        expand_service_syntax(self._session, service, name)
        self._prune_rejected(source, name, service)
        deduplicate_service_lists(service)
        resolve_service_paths(self._session, service, name, source.folder)
        self._prune_rejected(source, name, service)

    def _prune_rejected(self, source: Source, name: str, service: Map) -> None:
        """Remove rejected values from a service."""
        wrapped, services = Map(None), Map(None)
        wrapped["services"] = services
        services[name] = service
        is_refused = self._session.problems.settle(wrapped, is_other=not source.is_main)
        source.is_partial |= is_refused and not source.is_main
