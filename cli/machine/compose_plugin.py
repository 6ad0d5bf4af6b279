"""Runs `docker compose` on an imported server: with dray for its projects, else with Compose.

The plugin's script starts this module with the host's root, the path of the real Compose, and the
arguments of Docker or of `docker-compose`. The choice needs only local files, so an outage of the
cluster cannot make Compose start a project that dray runs.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import itertools
import json
import os
import shutil
import signal
import stat
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dray.cli.workflows.takeover import plugin_process
from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from dray.machine.compose_programs import NAME
from dray.utils.memory_files import open_memory_file

_LOCAL_SOCKETS: Final = ("/run/docker.sock", "/run/dray/docker.sock")
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
# The flags with values that can come before the command, and that do not affect the choice.
_OTHER_DOCKER_FLAGS: Final = ("-l", "--log-level", "--tlscacert", "--tlscert", "--tlskey")
_DOCKER_SWITCHES: Final = ("-D", "--debug", "--tls", "--tlsverify", "--skip-hostname-check")
_OTHER_COMPOSE_FLAGS: Final = ("--profile", "--ansi", "--progress", "--parallel")
_STOPPING_VERBS: Final = ("down", "kill", "rm", "stop")
# These need no cluster, at least for the containers of this node.
_LOCAL_VERBS: Final = ("", "config", "convert", "exec", "help", "logs", "ps", "version")


def main(arguments: Sequence[str]) -> int:
    """Run the command in this process, or replace the process with Compose."""
    from dray.contexts.settings import read_process_environment

    root, real, *words = arguments
    environment = read_process_environment()
    docker, command = split_docker_flags(words)
    host = find_docker_host(docker, environment)
    projects = [p for p in ComposePlugin(Path(root)).list_projects() if _is_engine_of(p, host)]
    variables = plugin_process.find_config_variables(docker.config, environment)
    verb, *rest = _parse_compose_flags(command).rest or [""]
    if verb == "ls" and projects and not {"-h", "--help"} & set(rest):
        from dray.cli.machine.plugin_listing import print_all_projects

        compose = [real, *words[: len(words) - len(rest)]] if real else []
        os.environ.update(variables)  # noqa: TID251 - for the command's settings
        run_dray = partial(_run_dray, environment=environment | variables)
        return print_all_projects(compose, projects, rest, run_dray)
    project = find_project(projects, command, environment)
    if verb == "version" and not real:  # Ansible asks for it outside the project's directory
        project = next(iter(projects), None)
    if project is None:
        if not real:
            sys.stderr.write("dray: this project was not imported, and Compose is not installed\n")
            return 1
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Python ignores it, which is inherited
        name = os.path.join(os.path.dirname(real), NAME)  # a snap or a shim goes by its name
        os.execv(real, [name, *words])  # noqa: S606 - the user's own command
    os.environ.update(variables)  # noqa: TID251 - for the command's settings
    plugin_process.forward_termination(environment)
    return _run_dray(project, command, environment | variables)


def split_docker_flags(words: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
    """Return the flags that choose the engine, and the remaining command of Compose.

    Docker has them before `compose`; a standalone `docker-compose` takes them among its own.
    """
    parser = _build_parser(("-H", "--host"), ("-c", "--context"), ("--config",))
    for flag in _OTHER_DOCKER_FLAGS:
        parser.add_argument(flag, dest="ignored", nargs="?")
    docker_flags = parser._option_string_actions.keys()
    value_flags = {*docker_flags, *_build_compose_parser()._option_string_actions}
    docker, command, remaining = list[str](), list[str](), iter(words)
    for word in remaining:
        if not word.startswith("-"):
            command += remaining if word == "compose" and not command else [word, *remaining]
            break
        name = word.partition("=")[0] if word.startswith("--") else word[:2]
        flags = docker if name in docker_flags or name in _DOCKER_SWITCHES else command
        flags += [word, *itertools.islice(remaining, word in value_flags)]
    return parser.parse_known_args(docker)[0], command


def _build_parser(*options: tuple[str, ...]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="docker compose", add_help=False, allow_abbrev=False)
    for names in options:
        parser.add_argument(*names, default="", nargs="?")
    return parser


def _build_compose_parser() -> argparse.ArgumentParser:
    parser = _build_parser(("-p", "--project-name"), ("--project-directory", "--workdir"))
    parser.add_argument("-f", "--file", action="append", default=[])
    parser.add_argument("--env-file", action="append", default=[])
    for flag in _OTHER_COMPOSE_FLAGS:
        parser.add_argument(flag, dest="ignored", nargs="?")
    parser.add_argument("rest", nargs=argparse.REMAINDER)
    return parser


def _parse_compose_flags(command: Sequence[str]) -> argparse.Namespace:
    """Return the flags before Compose's command, and the remaining words."""
    return _build_compose_parser().parse_known_args(command)[0]


def find_project(
    projects: Sequence[ImportedProject], command: Sequence[str], environment: Mapping[str, str]
) -> ImportedProject | None:
    """Return the imported project that a command of Compose is for; None: it is another one."""
    flags = _parse_compose_flags(command)
    name = flags.project_name or environment.get("COMPOSE_PROJECT_NAME", "")
    directory = ""
    if not name:
        name, directory = _read_project(flags, environment)
    if name:
        return next((project for project in projects if project.name == name), None)
    # dray cannot read the name, but Compose might. So the directory decides.
    here = os.path.realpath(directory or os.getcwd())
    return next(
        (p for p in projects if p.directory and os.path.realpath(p.directory) == here), None
    )


def _read_project(flags: argparse.Namespace, environment: Mapping[str, str]) -> tuple[str, str]:
    """Return the project's name and directory; each is empty if it is unknown."""
    from dray.compose.canonical.naming import read_name_and_variables
    from dray.deploy.files import FileSelection, build_load_request
    from dray.errors import DrayError
    from dray.files import DiskFiles

    for path in (*flags.file, *flags.env_file):
        _make_rereadable(path)
    files = DiskFiles()
    selection = FileSelection(flags.file, None, flags.project_directory or None, flags.env_file)
    try:
        request = build_load_request(selection, environment, os.getcwd(), files)
    except DrayError:  # the program that gets the command reports it
        return "", flags.project_directory or os.path.dirname(next(iter(flags.file), ""))
    directory = request.project_directory or os.path.dirname(request.files[0])
    return read_name_and_variables(request, files)[0], directory


def _make_rereadable(path: str) -> None:
    """Put the content of standard input or of `<(command)` into a file with the same number."""
    number = "0" if path in ("-", "/dev/stdin") else path.removeprefix("/dev/fd/")
    number = number.removeprefix("/proc/self/fd/")
    if number == path or not number.isdecimal():
        return
    with contextlib.suppress(OSError):  # the program that gets the command reports it
        if not stat.S_ISREG(os.fstat(int(number)).st_mode):
            with open(int(number), "rb", closefd=False) as pipe, open_memory_file() as copy:
                shutil.copyfileobj(pipe, copy)
                copy.seek(0)
                os.dup2(copy.fileno(), int(number))


def find_docker_host(flags: argparse.Namespace, environment: Mapping[str, str]) -> str:
    """Return the address of the engine that Docker would use; empty: this host's, or unknown."""
    if flags.host or (environment.get("DOCKER_HOST") and not flags.context):
        return str(flags.host or environment["DOCKER_HOST"])
    default = environment.get("DOCKER_CONFIG") or os.path.expanduser("~/.docker")
    config = Path(flags.config or default)
    try:
        name = flags.context or environment.get("DOCKER_CONTEXT")
        name = name or json.loads((config / "config.json").read_bytes())["currentContext"]
        path = config / "contexts/meta" / hashlib.sha256(name.encode()).hexdigest() / "meta.json"
        return str(json.loads(path.read_bytes())["Endpoints"]["docker"]["Host"])
    except OSError, ValueError, KeyError, TypeError, AttributeError:  # the default context
        return ""


def _is_engine_of(project: ImportedProject, host: str) -> bool:
    """Return whether an address leads to the engine of a project; others may have a namesake."""
    if not host.startswith("unix://"):
        return not host or urlsplit(host if "://" in host else f"//{host}").hostname in _LOCAL_HOSTS
    sockets = map(os.path.realpath, (project.engine_socket, *_LOCAL_SOCKETS))
    return os.path.realpath(host.removeprefix("unix://")) in sockets


def _run_dray(
    project: ImportedProject, command: Sequence[str], environment: Mapping[str, str]
) -> int:
    """Run `dray compose` with a login for the project's cluster."""
    from dray.cli.__main__ import main as run_command
    from dray.cli.workflows.takeover.plugin_login import choose_context, has_node_login
    from dray.contexts.saved_context import NODE_CONTEXT
    from dray.machine.systemd_state import has_just_booted, is_shutting_down

    verb = next(iter(_parse_compose_flags(command).rest), "")
    if verb in _STOPPING_VERBS and is_shutting_down():
        # A unit's ExecStop means this host. It would stop the project on all others too.
        sys.stderr.write(f"dray: `{verb}` is skipped: a shutdown stops only this node's tasks\n")
        return 0
    context = choose_context(project, environment)
    if verb == "ls" and context == NODE_CONTEXT and not has_node_login(project):
        # The cluster would leave the project out, as if it were down.
        sys.stderr.write(f"dray: cannot list {project.name}: you have no login for it\n")
        return 1
    if verb not in _LOCAL_VERBS and has_just_booted():
        plugin_process.wait_for_node(project.node_id, context, environment)
    if verb in ("create", "up"):
        # The import has said which project is meant, also by a script that names other files.
        os.environ["COMPOSE_PROJECT_NAME"] = project.name  # noqa: TID251 - for the command's settings
    sys.argv = ["dray", *(("--context", context) if context else ()), "compose", *command]
    return run_command()


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
