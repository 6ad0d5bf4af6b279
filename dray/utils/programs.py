"""Runs a program for its output, which stays in memory, with limits on time and size."""

from __future__ import annotations

import os
import select
import selectors
import subprocess
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from dray.errors import FailedPrecondition, NotFound

__all__ = ["ProgramResult", "run_program"]

_ERROR_BYTES_MAX: Final = 4_096
_READ_BYTES: Final = 65_536
_EXIT_POLL_INTERVAL_S: Final = 0.05


@dataclass(frozen=True, slots=True)
class ProgramResult:
    """A program's exit status, its standard output, and the end of its standard error."""

    status: int
    output: bytes = field(repr=False)
    errors: str = field(repr=False)


def run_program(
    argv: Sequence[str],
    *,
    environment: Mapping[str, str],
    timeout_s: float,
    output_bytes_max: int,
    directory: str | None = None,
    stdin: bytes = b"",
) -> ProgramResult:
    """Run a program until it exits; blocks. It keeps the terminal, to ask for a passphrase there.

    Raises:
        NotFound: There is no such program.
        FailedPrecondition: It cannot be started, or was killed at a limit.
    """
    pipe = subprocess.PIPE
    try:
        process = subprocess.Popen(
            argv, bufsize=0, stdin=pipe, stdout=pipe, stderr=pipe, env=environment, cwd=directory
        )
    except (OSError, ValueError) as error:
        if isinstance(error, FileNotFoundError) and error.filename == argv[0]:
            if "/" in argv[0] and Path(directory or ".", argv[0]).is_file():
                raise FailedPrecondition(
                    f"cannot run {argv[0]}: its interpreter was not found",
                    hint="check its `#!` line, and save it with LF instead of CRLF line endings",
                ) from None
            raise NotFound(f"the program {argv[0]} is not installed") from None
        raise FailedPrecondition(f"cannot run {argv[0]}: {error}") from None
    deadline_s = time.monotonic() + timeout_s
    with process:
        try:
            output, errors = _exchange_data(process, stdin, deadline_s, output_bytes_max)
            if len(output) > output_bytes_max:
                raise FailedPrecondition(f"{argv[0]} printed more than {output_bytes_max:,} bytes")
            status = process.wait(deadline_s - time.monotonic())
        except (TimeoutError, subprocess.TimeoutExpired):
            raise FailedPrecondition(f"{argv[0]} timed out after {timeout_s:g} s") from None
        finally:
            process.kill()
    return ProgramResult(status, output, errors.decode(errors="replace"))


def _exchange_data(
    process: subprocess.Popen[bytes], stdin: bytes, deadline_s: float, output_bytes_max: int
) -> tuple[bytes, bytes]:
    """Do what `communicate` does, which has no limit on size."""
    assert process.stdin is not None
    assert process.stdout is not None
    assert process.stderr is not None
    output, errors, unsent = bytearray(), bytearray(), memoryview(stdin)
    with selectors.DefaultSelector() as selector:
        selector.register(process.stdin, selectors.EVENT_WRITE)
        selector.register(process.stdout, selectors.EVENT_READ, output)
        selector.register(process.stderr, selectors.EVENT_READ, errors)
        while selector.get_map() and len(output) <= output_bytes_max:
            if time.monotonic() > deadline_s:
                raise TimeoutError
            is_finished = process.stdout not in selector.get_map() and process.poll() is not None
            ready = selector.select(_EXIT_POLL_INTERVAL_S)
            if is_finished and not ready:
                break  # an agent that it started has inherited standard error
            for key, _ in ready:
                if key.data is None:
                    try:
                        unsent = unsent[os.write(key.fd, unsent[: select.PIPE_BUF]) :]
                    except BrokenPipeError:
                        unsent = unsent[:0]
                    if not unsent:
                        selector.unregister(process.stdin)
                        process.stdin.close()
                elif chunk := os.read(key.fd, _READ_BYTES):
                    key.data.extend(chunk)
                else:
                    selector.unregister(key.fileobj)
            del errors[:-_ERROR_BYTES_MAX]
    return bytes(output), bytes(errors)
