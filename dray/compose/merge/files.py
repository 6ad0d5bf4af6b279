"""Merges several Compose files into one tree, resolving `include` and `extends`.

Later files override earlier ones. Each file is interpolated first, then its `include` and `extends`
are resolved, then the result is validated and its short syntax expanded.
"""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dray.compose.canonical.long_syntax import expand_short_syntax, fill_defaults
from dray.compose.checks.references import check_entries
from dray.compose.merge.extends import Source, extend_services
from dray.compose.merge.jobs import add_jobs, schedule_jobs
from dray.compose.merge.overlay import deduplicate_lists, merge, merge_entry, reset
from dray.compose.merge.paths import absolute, resolve_paths
from dray.compose.parse.tree import Keys, Map, Mark, Refused, Seq, UnreadableFile
from dray.compose.parse.yaml_text import Document
from dray.compose.schema.structure import check_section, check_structure, type_name
from dray.compose.session import Session

__all__ = ["Scope", "load_tree"]

INCLUDES_MAX: Final = 20  # files that include one another in a row
_INCLUDED_SECTIONS: Final = ("services", "volumes", "networks", "secrets", "configs", "models")


@dataclass(frozen=True, slots=True)
class Scope:
    """The directory and environment in which files are read.

    Attributes:
        folder: What relative paths are resolved against.
        environment: Values of variables.
        included: Files that are being included, outermost first.
    """

    folder: str
    environment: Mapping[str, str]
    included: tuple[str, ...] = ()


@dataclass(slots=True)
class _FileDocument:
    path: str
    scope: Scope
    document: Document
    mark: Mark = field(init=False)

    def __post_init__(self) -> None:
        self.mark = (self.path, 1, 1)


def load_tree(
    session: Session, paths: list[str], scope: Scope, mark: Mark | None = None, where: Keys = ()
) -> Map:
    """Return the tree of some files, later ones over earlier ones, with absolute paths.

    Args:
        session: Where files are read and problems go.
        paths: The files.
        scope: What they are read against.
        mark: Where the files are named.
        where: The key that names them.

    Raises:
        Refused: Something is wrong.
    """
    problems = session.problems
    tree = Map(None)
    for path in paths:
        for document in session.documents(path, mark, where):
            tree = _merge_document(session, tree, _FileDocument(path, scope, document))
    schedule_jobs(session, tree)
    fill_defaults(tree)
    check_entries(tree, problems)
    problems.settle(tree)
    resolve_paths(session, tree, scope.folder)
    problems.settle(tree)
    _fill_values_from_environment(session, tree, scope.environment)
    return tree


def _merge_document(session: Session, tree: Map, file: _FileDocument) -> Map:
    """Merge one more document into a tree."""
    root, problems = file.document.root, session.problems
    if not isinstance(root, Map):
        # Text may be an env file that was named by mistake, so it is not quoted.
        message = (
            f"must be a mapping, not {'a string' if isinstance(root, str) else type_name(root)}"
        )
        problems.add(getattr(root, "mark", None) or file.mark, "", message)
        raise Refused
    if tree.mark is None:
        tree.mark = root.mark
    if session.request.interpolate:
        session.interpolate(root, file.scope.environment)
        problems.settle(root)
    add_jobs(session, file.document)
    _resolve_includes(session, root, file)
    reset(tree, file.document.resets)
    services = root.get("services")
    if "services" in root and not isinstance(services, Map):
        check_section(root, "services", problems)
    if isinstance(services, Map):
        source = Source(file.path, file.scope.folder, services, file.document.resets, is_main=True)
        extend_services(session, source, file.scope.environment)
    problems.settle(root)
    tree = merge(tree, root, problems)
    problems.settle(tree)
    deduplicate_lists(tree)
    check_structure(tree, problems)
    problems.settle(tree)
    tree.drop("version")
    expand_short_syntax(session, tree)
    problems.settle(tree)
    deduplicate_lists(tree)
    return tree


# ---- include -------------------------------------------------------------------------------------


def _resolve_includes(session: Session, root: Map, file: _FileDocument) -> None:
    """Load what a document includes and add its entries to the document."""
    if root.get("include") is None:
        root.drop("include")
        return
    if not check_section(root, "include", session.problems):
        _mark_sections_incomplete(session)
        session.problems.settle(root)
    entries: Seq = root.get("include") or Seq(None)
    for index, entry in enumerate(entries):
        mark = entries.mark_of(index)
        where: Keys = ("include", index)
        try:
            imported = _load_included_project(session, entry, file, mark, where)
        except UnreadableFile:
            _mark_sections_incomplete(session)
            continue
        for section in _INCLUDED_SECTIONS:
            if isinstance(imported.get(section), Map):
                _import_section(session, imported, root, section, file)
    root.drop("include")


def _mark_sections_incomplete(session: Session) -> None:
    """Note that anything may be defined in a file that cannot be included."""
    for section in _INCLUDED_SECTIONS:
        session.problems.mark_incomplete((section,))


def _load_included_project(
    session: Session, entry: str | Map, file: _FileDocument, mark: Mark | None, where: Keys
) -> Map:
    scope, home = file.scope, session.home
    details = entry if isinstance(entry, Map) else Map(mark)
    paths = _as_list(details.get("path") if isinstance(entry, Map) else entry)
    paths = [absolute(path, scope.folder, home) for path in paths]
    if not paths:
        if not session.problems.is_lost((*where, "path")):
            session.problems.add(mark, where, "has no path", "add `path:`")
        raise UnreadableFile
    chain = (*scope.included, file.path)
    if paths[0] in chain:
        shown = " -> ".join([*chain[chain.index(paths[0]) :], paths[0]])
        session.problems.add(mark, where, f"files include one another in a cycle: {shown}")
        raise Refused
    if len(chain) > INCLUDES_MAX:
        message = f"files include one another more than {INCLUDES_MAX} deep"
        session.problems.add(mark, where, message)
        raise Refused
    directory = posixpath.dirname(paths[0])
    if details.get("project_directory"):
        directory = absolute(details["project_directory"], scope.folder, home)
    env_files = [path for path in _as_list(details.get("env_file")) if path != "/dev/null"]
    if "env_file" in details:
        env_paths = [absolute(path, scope.folder, home) for path in env_files]
    else:
        default = posixpath.join(directory, ".env")
        env_paths = [default] if session.is_file(default) else []
    environment = session.with_env_files(scope.environment, env_paths, mark, where)
    return load_tree(session, paths, Scope(directory, environment, chain), mark, where)


def _as_list(value: object) -> list[str]:
    if value is None:
        return []
    return [value] if isinstance(value, str) else list(value)  # type: ignore[call-overload]


def _import_section(
    session: Session, imported: Map, root: Map, section: str, file: _FileDocument
) -> None:
    """Add one section of an included project; the including document wins."""
    if root.get(section) is None:
        root.put(section, Map(imported.mark_of(section)), imported.mark_of(section))
    target = root[section]
    if not isinstance(target, Map):
        return
    for name in list(imported[section]):
        if name not in target:
            target.take(name, imported[section])
            continue
        reset(imported, [path for path in file.document.resets if path[:2] == (section, name)])
        merged = merge_entry(
            imported[section].get(name), target[name], section, name, session.problems
        )
        target[name] = merged


# ---- variables without a value -------------------------------------------------------------------


def _fill_values_from_environment(
    session: Session, tree: Map, environment: Mapping[str, str]
) -> None:
    """Give `- NAME` entries and configs and secrets from variables their values."""
    for service in (tree.get("services") or {}).values():
        values = service.get("environment")
        if isinstance(values, Seq):
            for index, item in enumerate(values):
                if "=" not in item and item in environment:
                    session.spend(0, values.mark_of(index), "", len(environment[item]))
                    values[index] = f"{item}={environment[item]}"
    for section in ("configs", "secrets"):
        for name, entry in (tree.get(section) or {}).items():
            variable = entry.get("environment")
            if isinstance(variable, str) and variable in environment:
                session.spend(0, entry.mark, (section, name), len(environment[variable]))
                session.contents[section, name] = environment[variable].encode()
