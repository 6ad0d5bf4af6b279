"""Generates the methods of `SyncClient` from those of the asyncio client."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path
from typing import Final

HEAD: Final = '''"""Lists the blocking form of each call of `Client`."""

from dray.client.blocking import BlockingCore, wrap_call, wrap_stream
from dray.client.client import Client

class BlockingCalls(BlockingCore):
    """The calls whose arguments need no conversion."""
'''

Method = ast.FunctionDef | ast.AsyncFunctionDef


def render_blocking_calls(root: Path) -> dict[str, str]:
    """Return, by path, a module with every call that `SyncClient` does not define itself.

    The client is parsed rather than imported, since it needs the code that is being generated.
    """
    methods = list(_list_public_methods(root / "dray/client"))
    hand_written = {method.name for owner, method in methods if owner == "SyncClient"}
    lines = []
    for owner, method in methods:
        if (owner == "Client" or owner.endswith("Calls")) and method.name not in hand_written:
            is_stream = method.returns and ast.unparse(method.returns).startswith("Async")
            wrapper = "wrap_stream" if is_stream else "wrap_call"
            lines.append(f"    {method.name} = {wrapper}(Client.{method.name})\n")
    return {"dray/client/blocking_calls.py": HEAD + "".join(sorted(lines))}


def _list_public_methods(package: Path) -> Iterator[tuple[str, Method]]:
    for path in package.glob("*.py"):
        if path.name == "blocking_calls.py":  # it may hold a merge conflict
            continue
        for node in ast.parse(path.read_bytes(), path).body:
            if isinstance(node, ast.ClassDef):
                for member in node.body:
                    if isinstance(member, Method) and not member.name.startswith("_"):
                        yield node.name, member
