"""Finds the architectures that the kernel emulates, also where binfmt_misc is not mounted."""

from __future__ import annotations

import errno
import os
from typing import Final

from dray.node.agent.tasks.images import read_emulated_architectures
from dray.node.runtime.core.images import build_elf_headers
from dray.utils.memory_files import open_memory_file
from dray.utils.programs import run_program

PROBE_TIMEOUT_S: Final = 1.0


def find_emulated_architectures() -> frozenset[str]:
    """Return the architectures that have an emulator, or may have one. Blocks."""
    if (listed := read_emulated_architectures()) is not None:
        return listed
    return frozenset(name for name, header in build_elf_headers().items() if may_execute(header))


def may_execute(header: bytes) -> bool:
    """Return False only if the kernel knows no format for a file that starts like this. Blocks.

    An emulator starts, and exits at once because the file has no code.
    """
    try:
        with open_memory_file(header) as file:
            os.fchmod(file.fileno(), 0o700)
            path = f"/proc/self/fd/{file.fileno()}"
            run_program([path], timeout_s=PROBE_TIMEOUT_S, pass_fds=[file.fileno()])
    except OSError as error:
        return error.errno != errno.ENOEXEC
    return True
