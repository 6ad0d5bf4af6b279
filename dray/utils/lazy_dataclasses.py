"""Makes a process finish each of dray's dataclasses when it is first used.

`dataclasses` analyses the fields of a class and compiles six methods for it, which is most of the
time that importing one of dray's modules takes. A process uses few of those classes, and few of
their methods. Here a class gets only its slots at first. The result behaves like the original.

`install` replaces `dataclasses.dataclass`, so only dray's own programs call it, never the library.
"""

from __future__ import annotations

import dataclasses
import reprlib
import sys
from collections.abc import Callable, Mapping
from dataclasses import MISSING, Field, FrozenInstanceError, fields
from typing import Any, Final, Generic

_DATACLASS: Final[Callable[..., Any]] = dataclasses.dataclass
_PLAIN_OPTIONS: Final = ({"frozen": True, "slots": True}, {"slots": True})
_PLAIN_BASES: Final = ((object,), (Generic,))
_PSEUDO_FIELD_TYPES: Final = ("ClassVar", "InitVar", "KW_ONLY")
_GENERATED_NAMES: Final = frozenset(
    {"__init__", "__eq__", "__hash__", "__setattr__", "__delattr__", "__getstate__", "__setstate__"}
)


def install() -> None:
    """Apply to the modules of dray that are imported from now on."""
    dataclasses.dataclass = dataclass


def dataclass(cls: Any = None, /, **options: bool) -> Any:
    """Do what `dataclasses.dataclass` does; for a plain class of dray, most of it later."""
    if cls is None:
        return lambda cls: dataclass(cls, **options)
    if not _is_plain(cls, options):
        return _DATACLASS(cls, **options)
    namespace, is_frozen = dict(vars(cls)), "frozen" in options
    names = tuple(namespace["__annotations__"])
    defaults = {name: namespace.pop(name) for name in names if name in namespace}
    del namespace["__dict__"], namespace["__weakref__"]
    methods = {
        "__dataclass_fields__": _Lazy(lambda cls: _analyse_fields(cls, defaults)),
        "__dataclass_params__": _FROZEN_PARAMS if is_frozen else _MUTABLE_PARAMS,
        "__match_args__": names,
        "__init__": _Lazy(_compile_init),
        "__eq__": _Lazy(_compile_eq),
        "__hash__": _Lazy(_compile_hash) if is_frozen else None,
        "__repr__": _format,
        **({"__replace__": dataclasses.replace} if sys.version_info >= (3, 13) else {}),
        **(_FROZEN_METHODS if is_frozen else {}),
    }
    layout = {"__slots__": names, "__qualname__": cls.__qualname__}
    return type(cls.__name__, cls.__bases__, methods | namespace | layout)


def _is_plain(cls: type[Any], options: Mapping[str, bool]) -> bool:
    """Return whether a class is dray's, and uses no feature that this module lacks."""
    namespace = vars(cls)
    hints = namespace.get("__annotations__")
    if not (hints and cls.__module__.startswith("dray.") and options in _PLAIN_OPTIONS):
        return False
    if not all(isinstance(hint, str) for hint in hints.values()):
        return False
    hints_text = " ".join(hints.values())
    declared = [value for value in namespace.values() if isinstance(value, Field)]
    return (
        cls.__bases__ in _PLAIN_BASES
        and type(cls) is type
        and _GENERATED_NAMES.isdisjoint(namespace)
        and "self" not in hints
        and not any(name in hints_text for name in _PSEUDO_FIELD_TYPES)
        and all(field.init and field.kw_only is MISSING for field in declared)
    )


class _Lazy:
    """Stands for a class attribute until that is looked up. Threads may both make it."""

    __slots__ = ("_cls", "_make", "_name")

    def __init__(self, make: Callable[[type[Any]], object]) -> None:
        self._make = make

    def __set_name__(self, cls: type[Any], name: str) -> None:
        self._cls, self._name = cls, name

    def __get__(self, instance: object, owner: type[Any] | None = None) -> Any:
        value: Any = self._make(self._cls)
        setattr(self._cls, self._name, value)
        return value.__get__(instance, owner) if callable(value) else value


def _analyse_fields(cls: type[Any], defaults: Mapping[str, object]) -> object:
    """Return the fields as `dataclasses` makes them, from a temporary class without methods."""
    namespace = {**defaults, "__annotations__": cls.__annotations__, "__doc__": cls.__name__}
    analysed = _DATACLASS(type(cls.__name__, (), namespace), init=False, repr=False, eq=False)
    return analysed.__dataclass_fields__


def _compile_init(cls: type[Any]) -> object:
    scope: dict[str, object] = {"_FACTORY": _FACTORY}
    is_frozen, lines, defaults = cls.__dataclass_params__.frozen, [], []
    for field in fields(cls):
        name = value = field.name
        if field.default_factory is not MISSING:
            scope[f"_make_{name}"] = field.default_factory
            value = f"_make_{name}() if {name} is _FACTORY else {name}"
            defaults.append(_FACTORY)
        elif field.default is not MISSING:
            defaults.append(field.default)
        if is_frozen:  # the slot's own setter is not affected by `__setattr__`
            scope[f"_set_{name}"] = vars(cls)[name].__set__
        lines.append(f"_set_{name}(self, {value})" if is_frozen else f"self.{name} = {value}")
    if hasattr(cls, "__post_init__"):
        lines.append("self.__post_init__()")
    init = _compile(cls, "__init__", ", ".join(cls.__slots__), lines, scope)
    init.__defaults__ = tuple(defaults) or None
    init.__annotations__ = {**cls.__annotations__, "return": None}
    return init


def _compile_eq(cls: type[Any]) -> object:
    compared = "".join(f"{{0}}.{field.name}," for field in fields(cls) if field.compare)
    lines = [
        "if other.__class__ is not self.__class__: return NotImplemented",
        f"return ({compared.format('self')}) == ({compared.format('other')})",
    ]
    return _compile(cls, "__eq__", "other", lines, {})


def _compile_hash(cls: type[Any]) -> object:
    hashed = "".join(
        f"self.{field.name},"
        for field in fields(cls)
        if (field.compare if field.hash is None else field.hash)
    )
    return _compile(cls, "__hash__", "", [f"return hash(({hashed}))"], {})


def _compile(
    cls: type[Any], name: str, parameters: str, lines: list[str], scope: dict[str, object]
) -> Any:
    scope["__name__"] = cls.__module__
    source = "\n ".join([f"def {name}(self, {parameters}):", *lines])
    exec(source, scope)  # noqa: S102 - made of the names of fields
    method: Any = scope[name]
    method.__qualname__ = f"{cls.__qualname__}.{name}"
    return method


@reprlib.recursive_repr()
def _format(self: Any) -> str:
    shown = (f"{field.name}={getattr(self, field.name)!r}" for field in fields(self) if field.repr)
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _refuse_assignment(_self: object, name: str, _value: object) -> None:
    raise FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_deletion(_self: object, name: str) -> None:
    raise FrozenInstanceError(f"cannot delete field {name!r}")


def _get_state(self: Any) -> list[object]:
    return [getattr(self, field.name) for field in fields(self)]


def _set_state(self: Any, state: list[object]) -> None:
    for field, value in zip(fields(self), state, strict=False):
        object.__setattr__(self, field.name, value)


def _make_params(*, is_frozen: bool) -> object:
    """Return the record of a class's options; its type is private, and differs between versions."""
    empty = type("Empty", (), {"__doc__": "Has no fields."})
    return _DATACLASS(empty, frozen=is_frozen, slots=True).__dataclass_params__


_FACTORY: Final = object()  # the default of an argument that has a `default_factory`
_FROZEN_PARAMS: Final = _make_params(is_frozen=True)
_MUTABLE_PARAMS: Final = _make_params(is_frozen=False)
_FROZEN_METHODS: Final = {
    "__setattr__": _refuse_assignment,
    "__delattr__": _refuse_deletion,
    "__getstate__": _get_state,  # for `copy` and `pickle`, which would assign
    "__setstate__": _set_state,
}
