"""Turns the flags of `dray run` and this process's standard streams into a run's options."""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import stat
import sys
from collections.abc import Mapping

from dray.cli.base.context import Context
from dray.cli.base.targets import read_variables
from dray.cli.workflows.run.preparation import PreparedRun
from dray.errors import NotFound, UsageError
from dray.model import GLOBAL_KINDS, JOB_KINDS, string_map
from dray.views import RunOptions


def parse_entrypoint(text: str | None) -> tuple[str, ...]:
    """Split `--entrypoint` into words; one empty word clears the image's entry point."""
    try:
        return () if text is None else tuple(shlex.split(text)) or ("",)
    except ValueError as error:
        raise UsageError(f"--entrypoint {text!r}: {error}") from error


def build_run_options(args: argparse.Namespace, context: Context, run: PreparedRun) -> RunOptions:
    """Return the options of a run."""
    attach = _should_attach(args, context, run)
    _note_omitted_settings(args, context, run)
    has_input = not args.no_stdin
    is_terminal = sys.stdin.isatty()
    if args.tty:
        has_tty = is_terminal or not has_input or args.detach
        if not has_tty and not args.no_tty:
            context.warn("warning: -t has no effect, because the input is not a terminal")
    else:
        has_tty = is_terminal and sys.stdout.isatty() and attach
    is_shell = args.detach and bool(run.is_from_files or args.interactive)  # `run -d web sh` stays
    return RunOptions(
        tuple(args.command),
        parse_entrypoint(args.entrypoint),
        _collect_variables(args, context, has_files=run.is_from_files),
        args.user,
        args.workdir,
        args.no_deps,
        args.name,
        attach=attach,
        tty=has_tty and not args.no_tty,
        stdin=has_input and (attach or (is_shell and not run.spec.dray.schedule)),
        spec=run.spec if run.is_from_files else None,
        with_ports=args.service_ports or bool(args.publish),
        with_aliases=args.use_aliases,
        labels=string_map(dict(label.split("=", 1) for label in args.labels)),
    )


def _note_omitted_settings(args: argparse.Namespace, context: Context, run: PreparedRun) -> None:
    """Say what a run lacks, if its flags suggest that it stands in for the service."""
    container = run.spec.task.container
    is_server = args.detach or args.service_ports or args.publish or args.use_aliases
    is_job = run.spec.mode.kind in JOB_KINDS
    if is_server and not is_job and (container.labels or container.healthcheck):
        context.warn(
            f"note: a run gets neither the labels nor the health check of {run.spec.name}; "
            "--label sets labels"
        )


def _should_attach(args: argparse.Namespace, context: Context, run: PreparedRun) -> bool:
    """Return whether to attach; otherwise the logs are followed, which survives a failover."""
    if args.detach:
        return False
    is_asked, is_piped = args.interactive or args.tty, not args.no_stdin and _is_input_redirected()
    mode = run.spec.mode
    is_job = mode.kind in JOB_KINDS and not (args.command or args.entrypoint or is_asked)
    if is_job and (mode.kind in GLOBAL_KINDS or mode.replicas > 1):
        obstacle = "the job has several containers"
    elif is_job and run.spec.dray.schedule and not args.no_tty:
        obstacle = "a scheduled job reads it only with -i"
        is_piped = is_piped and _has_unread_input()
    else:
        return True
    if is_piped:
        context.warn(f"warning: the run gets no standard input: {obstacle}")
    return False


def _is_input_redirected() -> bool:
    """Return whether standard input is a file, a pipe or a socket."""
    try:
        return not stat.S_ISCHR(os.fstat(sys.stdin.fileno()).st_mode)
    except OSError, ValueError:  # standard input is closed
        return False


def _has_unread_input() -> bool:
    """Return whether redirected input holds data now; ssh and CI pass a pipe that stays empty."""
    # Without this ioctl, assume that there is input.
    with contextlib.suppress(ImportError, OSError):
        import fcntl
        import termios

        return any(fcntl.ioctl(sys.stdin.fileno(), termios.FIONREAD, bytes(4)))
    return True


def _collect_variables(
    args: argparse.Namespace, context: Context, *, has_files: bool
) -> tuple[str, ...]:
    """Return the variables of `--env-from-file`, overridden by those of `--env`."""
    known = environment = dict(context.settings.environment)
    if has_files and any("=" not in text and text not in environment for text in args.env):
        known = dict(read_variables(args, context))
    variables = {}
    for text in args.env:
        name, equals, value = text.partition("=")
        if equals or name in known:
            variables[name] = value if equals else known[name]
    for path in args.env_from_files:  # the first value wins, as in Compose
        variables = _read_env_file(os.path.abspath(path), variables, environment) | variables
    return tuple(f"{name}={value}" for name, value in variables.items())


def _read_env_file(
    path: str, known: Mapping[str, str], environment: Mapping[str, str]
) -> dict[str, str]:
    from dray.access.secret_sources import SecretSources
    from dray.compose.parse.dotenv import ENV_FILE_BYTES_MAX, EnvFileError, parse_env_file
    from dray.files import DiskFiles

    variables: dict[str, str] = {}
    sources = SecretSources.for_deployment(environment)
    content = DiskFiles().read(path, ENV_FILE_BYTES_MAX)
    if content is None:
        raise NotFound(f"there is no file {path}")
    if len(content) > ENV_FILE_BYTES_MAX:
        raise UsageError(f"{path} has more than {ENV_FILE_BYTES_MAX} bytes")
    try:
        parse_env_file(path, content, variables, known.get, sources)
    except EnvFileError as error:
        raise UsageError(f"{path}:{error.line}: {error.message}") from None
    return variables
