"""Caches the bytecode of dray's dataclass methods for the processes of one test run.

`dataclasses` compiles its generated methods at every import, which is a third of a daemon's start,
and a run starts thousands of processes. The source text is the key, so the same code runs as
without the cache. `tests.tools.runner` puts this directory on PYTHONPATH.
"""

import marshal
import os
import sys


class MethodCache:
    """Replaces `exec` in `dataclasses`, with one append-only file for each module."""

    def __init__(self, directory):
        self._directory = directory
        self._module = ""
        self._code_by_source = {}

    def find_spec(self, *_):
        """Install the cache as an import hook: importing `dataclasses` here would slow others."""
        if "dataclasses" in sys.modules:
            sys.modules["dataclasses"].exec = self.execute

    def execute(self, source, namespace, local_names):
        """Run generated source text."""
        module = (namespace or {}).get("__name__", "")
        code = self._compile(module, source) if module.startswith("dray.") else source
        exec(code, namespace, local_names)  # noqa: S102

    def _compile(self, module, source):
        path = os.path.join(self._directory, f"{module}.{sys.implementation.cache_tag}.methods")
        if module != self._module:
            self._module, self._code_by_source = module, dict(_read_entries(path))
        code = self._code_by_source.get(source)
        if code is None:
            code = self._code_by_source[source] = compile(source, "<string>", "exec")
            _append_entry(path, marshal.dumps((source, code)))
        return code


def _read_entries(path):
    """Yield the entries of a file, up to one that another process has not written completely."""
    try:
        with open(path, "rb") as file:
            while size := int.from_bytes(file.read(4)):
                entry = file.read(size)
                if file.read(4) != size.to_bytes(4):
                    return
                yield marshal.loads(entry)  # noqa: S302
    except OSError:
        return


def _append_entry(path, entry):
    size = len(entry).to_bytes(4)
    try:
        with open(path, "ab", buffering=0) as file:
            file.write(size + entry + size)
    except OSError:  # another user's file, or a host that cannot see the directory
        return


if sys.pycache_prefix:
    sys.meta_path.insert(0, MethodCache(sys.pycache_prefix))
