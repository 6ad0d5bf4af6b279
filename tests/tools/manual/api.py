"""The calls and responses of docs/reference/client-library.md, from the client's signatures."""

from __future__ import annotations

import dataclasses
import inspect
import re
from collections.abc import Callable, Iterator
from typing import Any, Final

from dray import views
from dray.api.v1 import cluster_pb2
from dray.client import Client
from tests.tools.manual.markdown import table

RPCS: Final = frozenset(cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name)
# Schedulers use these, or the client by itself, for a project that does not fit into one message.
_INTERNAL_RPCS: Final = frozenset(
    {"ApplyLargeProject", "CopyMetrics", "Deploy", "GetLargeProject", "PullImages"}
)
# The page's introduction covers them.
_COMMON_FIELDS: Final = frozenset({"header", "next_page_token"})


def calls() -> str:
    """Return every call with the first sentence of its docstring and its response's fields."""
    rows = (
        (
            f"`{name}({_format_arguments(method)})`",
            (inspect.getdoc(method) or "").split("\n\n")[0],
            _format_response(method),
        )
        for name, method in _list_methods()
    )
    return table(("call", "purpose", "response"), rows)


def objects() -> str:
    """Return the fields of the classes that the responses contain."""
    responses = {
        response
        for _, method in _list_methods()
        for response in _find_views(method.__annotations__["return"])
    }
    classes = {
        inner.__name__: inner
        for response in responses
        for field in _list_fields(response)
        for inner in _find_views(field.type)
    }
    return "".join(f"- `{name}`: {_format_fields(classes[name])}\n" for name in sorted(classes))


def _list_methods() -> list[tuple[str, Callable[..., Any]]]:
    """Return the client's method for each RPC, by name."""
    names = (re.sub(r"(?<!^)([A-Z])", r"_\1", rpc).lower() for rpc in RPCS - _INTERNAL_RPCS)
    return [(name, getattr(Client, name)) for name in sorted(names)]


def _find_views(annotation: object) -> Iterator[type]:
    """Yield the dataclasses of `dray.views` that an annotation names."""
    for name in re.findall(r"\b[A-Z]\w+", str(annotation)):
        view = getattr(views, name, None)
        if isinstance(view, type) and dataclasses.is_dataclass(view):
            yield view


def _list_fields(view: type) -> list[dataclasses.Field[Any]]:
    return [field for field in dataclasses.fields(view) if field.name not in _COMMON_FIELDS]


def _format_response(method: Callable[..., Any]) -> str:
    """Return the response's fields, each with its class if `objects` lists that."""
    annotation = method.__annotations__["return"]
    response = next(_find_views(annotation), None)
    if response is None:  # a stream of bytes, or a session
        names = re.findall(r"\[(\w+)", annotation)
    else:
        names = [
            ": ".join([field.name, *(inner.__name__ for inner in _find_views(field.type))])
            for field in _list_fields(response)
        ]
    fields = ", ".join(f"`{name}`" for name in names)
    return f"yields {fields}" if annotation.startswith("AsyncGenerator") else fields


def _format_fields(view: type) -> str:
    return ", ".join(f"`{field.name}`" for field in _list_fields(view))


def _format_arguments(method: Callable[..., Any]) -> str:
    """Return the names of the arguments, those with a default in brackets."""
    names = []
    for parameter in list(inspect.signature(method).parameters.values())[1:]:
        name = f"{parameter.name}=" if parameter.kind is parameter.KEYWORD_ONLY else parameter.name
        names.append(name if parameter.default is parameter.empty else f"[{name}]")
    return ", ".join(names)
