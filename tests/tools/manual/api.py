"""The calls of docs/reference/client-library.md, from the client's signatures and docstrings."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any, Final

from dray.api.v1 import cluster_pb2
from dray.client import Client
from tests.tools.manual.markdown import table

RPCS: Final = frozenset(cluster_pb2.DESCRIPTOR.services_by_name["ClusterService"].methods_by_name)
# Parts of a project that no message holds: the client uses them by itself.
_IN_PARTS: Final = {"ApplyProject": "ApplyLargeProject", "GetProject": "GetLargeProject"}


def calls() -> str:
    """Return every call with its RPC and the first sentence of its docstring."""
    return table(("call", "RPC", "purpose"), _lines())


def _lines() -> Iterator[tuple[str, str, str]]:
    missing = set(RPCS)
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        rpc = "".join(part.capitalize() for part in name.split("_"))
        if rpc not in RPCS:
            continue
        rpcs = [each for each in (rpc, _IN_PARTS.get(rpc)) if each]
        missing -= set(rpcs)
        text = (inspect.getdoc(method) or "").split("\n\n")[0]
        yield f"`{name}({_arguments(method)})`", ", ".join(f"`{each}`" for each in rpcs), text
    assert not missing, f"no call of the client makes {missing}"


def _arguments(method: Callable[..., Any]) -> str:
    """Return the names of the arguments, those with a default in brackets."""
    shown = []
    for each in list(inspect.signature(method).parameters.values())[1:]:
        name = f"{each.name}=" if each.kind is each.KEYWORD_ONLY else each.name
        shown.append(name if each.default is each.empty else f"[{name}]")
    return ", ".join(shown)
