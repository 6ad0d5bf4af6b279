"""Merges one Compose tree over another, by the specification's override rules.

Mappings merge by key, lists are concatenated and scalars are replaced; `schema.keys` marks the
exceptions. `deduplicate_lists` then removes list items that a later item overrides.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from dray.compose.canonical.short_syntax import ShortSyntaxError, parse_volume
from dray.compose.parse.scalars import format_scalar
from dray.compose.parse.tree import MarkedDict, MarkedList, ProblemCollector, SourceMark, with_marks
from dray.compose.schema.keys import find_type, walk_types
from dray.compose.schema.value_types import ListItemKeyKind, MergeRule
from dray.compose.types import KeyPath

_MergeFunction: TypeAlias = Callable[[Any, Any, KeyPath, ProblemCollector], Any]


def merge_trees(base: MarkedDict, over: MarkedDict, problems: ProblemCollector) -> MarkedDict:
    """Merge a whole file over `base`; both arguments are consumed."""
    return _merge_mappings(base, over, (), problems)


def merge_service(
    base: MarkedDict, over: MarkedDict, name: str, problems: ProblemCollector
) -> MarkedDict:
    """Merge a service over its base (`extends`); both arguments are consumed."""
    return _merge_mappings(base, over, ("services", name), problems)


def merge_section_entry(
    base: Any, over: Any, section: str, name: str, problems: ProblemCollector
) -> Any:
    """Merge an entry of a section over another of the same name."""
    if not isinstance(base, MarkedDict) or not isinstance(over, MarkedDict):
        return base if over is None else over
    return _merge_mappings(base, over, (section, name), problems)


def _merge_mappings(
    base: MarkedDict, over: MarkedDict, path: KeyPath, problems: ProblemCollector
) -> MarkedDict:
    for key, value in over.items():
        if key not in base:
            base.copy_entry(key, over)
            continue
        inner = (*path, key)
        rule = _merge_function_at(inner)
        old = base[key]
        if rule is not None:
            merged = rule(_MergeOperand(base, key), _MergeOperand(over, key), inner, problems)
        elif value is None:
            continue
        elif isinstance(old, MarkedDict) and isinstance(value, MarkedDict):
            _merge_mappings(old, value, inner, problems)
            continue
        elif isinstance(old, MarkedList) and isinstance(value, MarkedList):
            old.extend(value)
            old.marks.extend(value.marks)
            continue
        elif isinstance(old, MarkedDict | MarkedList):
            expected = "mapping" if isinstance(old, MarkedDict) else "list"
            message = f"cannot override a {expected} with another type"
            problems.add(over.get_mark(key), inner, message)
            continue
        else:
            merged = value
        base.put(key, merged, over.get_mark(key), over.key_marks.get(key))
    return base


class _MergeOperand:
    """One operand of a merge, with its source position."""

    __slots__ = ("mark", "value")

    def __init__(self, parent: MarkedDict, key: str) -> None:
        self.value = parent[key]
        self.mark: SourceMark | None = parent.get_mark(key)


def _merge_by_replacing(
    _base: _MergeOperand, over: _MergeOperand, _path: KeyPath, _problems: ProblemCollector
) -> Any:
    return over.value


def _concatenate(
    base: _MergeOperand, over: _MergeOperand, _path: KeyPath, _problems: ProblemCollector
) -> Any:
    first, second = _as_list(base), _as_list(over)
    first.extend(second)
    first.marks.extend(second.marks)
    return first


def _concatenate_unique(
    base: _MergeOperand, over: _MergeOperand, _path: KeyPath, _problems: ProblemCollector
) -> Any:
    first = _as_list(base)
    for index, item in enumerate(second := _as_list(over)):
        if item not in first:
            first.add(item, second.marks[index])
    return first


def _as_list(operand: _MergeOperand) -> MarkedList:
    """Return `KEY=value` items for a mapping, one item for a string, a list as it is."""
    value = operand.value
    if isinstance(value, MarkedList):
        return value
    result = MarkedList(operand.mark)
    if isinstance(value, MarkedDict):
        for key in sorted(value):
            inner, mark = value[key], value.get_mark(key)
            if inner is None:
                result.add(key, mark)
            else:
                for item in inner if isinstance(inner, MarkedList) else [inner]:
                    result.add(f"{key}={format_scalar(item)}", mark)
    elif isinstance(value, str):
        result.add(value, operand.mark)
    return result


def _as_map(operand: _MergeOperand, default: dict[str, Any] | None) -> MarkedDict:
    """Return a mapping for a list of names, each with the default value."""
    value = operand.value
    if isinstance(value, MarkedDict):
        return value
    result = MarkedDict(operand.mark)
    if isinstance(value, MarkedList):
        for index, name in enumerate(value):
            mark = value.get_mark(index)
            result.put(str(name), with_marks(default, mark), mark, mark)
    return result


def _make_merge_by_name(default: dict[str, Any] | None) -> _MergeFunction:
    def merge_by_name(
        base: _MergeOperand, over: _MergeOperand, path: KeyPath, problems: ProblemCollector
    ) -> Any:
        return _merge_mappings(_as_map(base, default), _as_map(over, default), path, problems)

    return merge_by_name


def _merge_build(
    base: _MergeOperand, over: _MergeOperand, path: KeyPath, problems: ProblemCollector
) -> Any:
    def to_long_syntax(operand: _MergeOperand) -> MarkedDict:
        if isinstance(operand.value, str):
            result = MarkedDict(operand.mark)
            result.put("context", operand.value, operand.mark, operand.mark)
            return result
        return operand.value if isinstance(operand.value, MarkedDict) else MarkedDict(operand.mark)

    return _merge_mappings(to_long_syntax(base), to_long_syntax(over), path, problems)


def _merge_logging(
    base: _MergeOperand, over: _MergeOperand, path: KeyPath, problems: ProblemCollector
) -> Any:
    old, new = base.value, over.value
    if not isinstance(old, MarkedDict) or not isinstance(new, MarkedDict):
        return old if new is None else new
    if "driver" in old and "driver" in new and old["driver"] != new["driver"]:
        return new
    return _merge_mappings(old, new, path, problems)


def _merge_ipam_pools(
    base: _MergeOperand, over: _MergeOperand, path: KeyPath, problems: ProblemCollector
) -> Any:
    """Return the later address pools, each merged over the earlier one of its subnet.

    Earlier pools of other subnets are dropped, as Docker Compose does.
    """
    if not isinstance(base.value, MarkedList) or not isinstance(over.value, MarkedList):
        return over.value
    earlier = {pool.get("subnet"): pool for pool in base.value if isinstance(pool, MarkedDict)}
    result = MarkedList(over.value.mark)
    for index, pool in enumerate(over.value):
        old = earlier.get(pool.get("subnet")) if isinstance(pool, MarkedDict) else None
        merged = pool if old is None else _merge_mappings(old, pool, (*path, index), problems)
        result.add(merged, over.value.marks[index])
    return result if over.value else base.value


_BACKUP_HOOK_PATHS: Final = (("x-dray", "backup", "before"), ("x-dray", "backup", "after"))
_DEFAULT_DEPENDENCY: Final = {"condition": "service_started", "required": True}
_MERGE_FUNCTIONS_BY_RULE: Final[dict[MergeRule, _MergeFunction]] = {
    "replace": _merge_by_replacing,
    "concatenate": _concatenate,
    "concatenate unique": _concatenate_unique,
    "by name": _make_merge_by_name(None),
    "dependencies": _make_merge_by_name(_DEFAULT_DEPENDENCY),
    "build": _merge_build,
    "logging": _merge_logging,
    "pools": _merge_ipam_pools,
}


def _merge_function_at(path: KeyPath) -> _MergeFunction | None:
    if path[0] == "secrets" and path[2:] == ("x-dray", "command"):
        return _merge_by_replacing  # like the command of a service
    if path[0] == "volumes" and path[2:] in _BACKUP_HOOK_PATHS:
        return _merge_by_replacing  # concatenated arguments would be another command
    kind = find_type(path)
    return None if kind is None or kind.merge is None else _MERGE_FUNCTIONS_BY_RULE[kind.merge]


def remove_reset_paths(tree: Any, paths: list[KeyPath]) -> None:
    """Remove the values at paths that a later file tagged `!reset` or `!override`."""
    for path in paths:
        parent = tree
        for part in path[:-1]:
            parent = (
                parent.get(part)
                if isinstance(parent, MarkedDict) and isinstance(part, str)
                else None
            )
        if isinstance(parent, MarkedDict) and isinstance(path[-1], str):
            parent.drop(path[-1])


# ---- lists whose items replace one another -------------------------------------------------------


def _key_of_assignment(item: Any) -> object:
    return item.partition("=")[0] if isinstance(item, str) else None


def _key_of_volume(item: Any) -> object:
    if isinstance(item, MarkedDict):
        return item.get("target")
    try:
        return parse_volume(item)["target"] if isinstance(item, str) else None
    except ShortSyntaxError:
        return None


def _key_of_device(item: Any) -> object:
    if isinstance(item, MarkedDict):
        return item.get("target")
    parts = item.split(":") if isinstance(item, str) else []
    return (parts[1] if len(parts) > 1 else parts[0]) if parts else None


def _make_file_mount_key(directory: str) -> Callable[[Any], object]:
    def key(item: Any) -> object:
        if isinstance(item, str):
            return f"{directory}/{item}"
        if isinstance(item, MarkedDict):
            return item["target"] if "target" in item else f"{directory}/{item.get('source')}"
        return None

    return key


def _key_of_port(item: Any) -> object:
    if not isinstance(item, MarkedDict):
        return str(item)
    published = item.get("published")
    return (
        item.get("host_ip", "0.0.0.0"),  # noqa: S104 - compared, not bound
        None if published is None else str(published),
        str(item.get("target")),
        item.get("protocol", "tcp"),
    )


def _key_of_env_file(item: Any) -> object:
    return item.get("path") if isinstance(item, MarkedDict) else item


def _key_of_scalar(item: Any) -> object:
    return format_scalar(item) if not isinstance(item, MarkedDict | MarkedList) else None


_ITEM_KEY_FUNCTIONS: Final[dict[ListItemKeyKind, Callable[[Any], object]]] = {
    "key": _key_of_assignment,
    "text": _key_of_scalar,
    "path": _key_of_env_file,
    "port": _key_of_port,
    "volume": _key_of_volume,
    "device": _key_of_device,
    "config": _make_file_mount_key(""),
    "secret": _make_file_mount_key("/run/secrets"),
}
_KEY_FUNCTIONS_BY_LIST_PATH: Final = {
    path: _ITEM_KEY_FUNCTIONS[kind.item_key] for path, kind in walk_types() if kind.item_key
}
_KEY_FUNCTIONS_BY_SERVICE_LIST_PATH: Final = {
    path[2:]: key for path, key in _KEY_FUNCTIONS_BY_LIST_PATH.items() if path[0] == "services"
}


def deduplicate_lists(tree: MarkedDict) -> None:
    """Deduplicate lists: a later item replaces an earlier one with the same key."""
    for path, key in _KEY_FUNCTIONS_BY_LIST_PATH.items():
        _deduplicate_at(tree, path, key)


def deduplicate_service_lists(service: MarkedDict) -> None:
    """Deduplicate the lists of one service."""
    for path, key in _KEY_FUNCTIONS_BY_SERVICE_LIST_PATH.items():
        _deduplicate_at(service, path, key)


def _deduplicate_at(parent: Any, path: tuple[str, ...], key: Callable[[Any], object]) -> None:
    """Deduplicate the lists at a path, in which `*` stands for every name."""
    if not path:
        _deduplicate(parent, key)
    elif isinstance(parent, MarkedDict):
        for child in parent.values() if path[0] == "*" else [parent.get(path[0])]:
            if child is not None:
                _deduplicate_at(child, path[1:], key)


def _deduplicate(parent: Any, key: Callable[[Any], object]) -> None:
    if not isinstance(parent, MarkedList) or len(parent) < 2:
        return
    positions: dict[object, int] = {}
    items: list[Any] = []
    marks: list[SourceMark | None] = []
    for index, item in enumerate(parent):
        name = key(item)
        if isinstance(name, MarkedDict | MarkedList):
            name = None  # no name: the structural check refuses it
        if name is not None and name in positions:
            items[positions[name]] = item
            marks[positions[name]] = parent.marks[index]
            continue
        if name is not None:
            positions[name] = len(items)
        items.append(item)
        marks.append(parent.marks[index])
    parent[:] = items
    parent.marks = marks
