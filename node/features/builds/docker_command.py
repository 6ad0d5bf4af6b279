"""Runs the node's `docker` command for a build, apart from the daemon and the host's users."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from dray.deploy.images.build_command import BUILD_ENVIRONMENT, BuildCommand
from dray.errors import Unavailable
from dray.images import DOCKER_HUB
from dray.machine.os_release import describe_remedy
from dray.node.features.builds.cgroups import GROUP_NAME
from dray.node.runtime.interface import EngineInfo
from dray.node.settings import NodeSettings
from dray.utils.concurrency import gather_or_cancel
from dray.utils.priority import wrap_as_helper, wrap_with_parent_death_signal
from dray.utils.processes import Worker, run_process
from dray.utils.programs import STDOUT

_PROBE_TIMEOUT_S: Final = 30.0
_STOP_GRACE_S: Final = 5  # in which the command cancels the build in the engine
_READ_BYTES: Final = 8_192  # also the longest line; the rest of a longer one is dropped
_FIRST_VERSION_WITHOUT_BUILDKIT: Final = 23  # of the command: it needs buildx from then on
_HUB_LOGIN_KEY: Final = "https://index.docker.io/v1/"
# buildx would run git on the commit's files.
_GIT_SWITCHES: Final = ("BUILDX_GIT_INFO", "BUILDX_GIT_LABELS", "BUILDX_GIT_CHECK_DIRTY")


@dataclass(frozen=True, slots=True)
class DockerCommand:
    """The `docker` command of this node.

    Attributes:
        config: A directory in memory for the command's configuration, which has logins.
        base_config: That configuration without the logins.
        has_buildkit: False: only the legacy builder is available.
        buildx_remedy: How this node gets buildx; empty: it has it.
    """

    settings: NodeSettings
    engine: EngineInfo
    config: Path
    base_config: Mapping[str, Any]
    has_buildkit: bool
    buildx_remedy: str

    def write_logins(self, logins: Mapping[str, str]) -> None:
        """Let the command use these entries of `auths`, by registry; blocks."""
        auths = {}
        for registry, login in logins.items():
            with contextlib.suppress(ValueError):  # the registry then refuses the pull
                auths[_HUB_LOGIN_KEY if registry == DOCKER_HUB else registry] = json.loads(login)
        (self.config / "config.json").write_text(json.dumps({**self.base_config, "auths": auths}))

    async def build(
        self,
        command: BuildCommand,
        variables: Mapping[str, str],
        on_lines: Callable[[bytes], Awaitable[None]],
    ) -> int:
        """Run a build and return its exit status. It ends with this call, or with the daemon."""
        *words, context = command.command
        words += ["--cgroup-parent", GROUP_NAME if self.engine.uses_systemd else f"/{GROUP_NAME}"]
        words += [] if self.has_buildkit else ["--force-rm"]
        # `timeout` passes a signal on to the whole process group, which includes buildx.
        timeout_s = self.settings.build_timeout_s + _STOP_GRACE_S
        argv = ("timeout", f"--kill-after={_STOP_GRACE_S}", str(timeout_s), *words, context)
        argv = await asyncio.to_thread(
            lambda: wrap_as_helper(wrap_with_parent_death_signal(argv, "TERM"))
        )
        environment = {
            **variables,
            **_make_environment(self.settings, self.config),
            "DOCKER_BUILDKIT": str(int(self.has_buildkit)),
        }
        async with await Worker.start(
            argv,
            stderr=STDOUT,
            env=environment,
            cwd=str(self.config),
            start_new_session=True,
            kills_group=True,  # the engine cancels a build whose client has gone
        ) as docker:
            docker.stdin.write(command.stdin.encode(errors="replace"))
            docker.stdin.close()
            await _forward_lines(docker.stdout, on_lines)
            return await docker.process.wait()


async def _forward_lines(
    stream: asyncio.StreamReader, on_lines: Callable[[bytes], Awaitable[None]]
) -> None:
    """Pass on whole lines, so that no secret is split between two pieces."""
    begun = b""
    while chunk := await stream.read(_READ_BYTES):
        rest, newline, chunk = chunk.replace(b"\r\n", b"\n").replace(b"\r", b"\n").partition(b"\n")
        begun = (begun + rest)[:_READ_BYTES]
        if newline:
            lines, newline, last = chunk.rpartition(b"\n")
            await on_lines(begun + b"\n" + lines + newline)
            begun = last
    if begun:
        await on_lines(begun + b"\n")


async def find_docker_command(
    settings: NodeSettings, engine: EngineInfo, config: Path
) -> DockerCommand:
    """Find out which builder the node has.

    Raises:
        Unavailable: It has no `docker` command that responds.
    """
    if await asyncio.to_thread(shutil.which, "docker") is None:
        raise Unavailable(
            f"{settings.name} cannot build: it has no docker command",
            hint=await asyncio.to_thread(describe_remedy, "docker"),
        )
    base_config = await asyncio.to_thread(_prepare_config, config)
    environment = _make_environment(settings, config)
    try:
        buildx, version = await gather_or_cancel(
            run_process(("docker", *words), timeout_s=_PROBE_TIMEOUT_S, env=environment)
            for words in (("buildx", "version"), ("--version",))
        )
    except TimeoutError:
        raise Unavailable(f"the docker command of {settings.name} does not respond") from None
    major = re.search(r"\d+", version.text)
    is_built_in = major is not None and int(major[0]) < _FIRST_VERSION_WITHOUT_BUILDKIT
    remedy = await asyncio.to_thread(describe_remedy, "docker buildx") if buildx.status else ""
    return DockerCommand(settings, engine, config, base_config, is_built_in or not remedy, remedy)


def _prepare_config(directory: Path) -> dict[str, Any]:
    """Write a configuration with the plugins and proxies of the daemon's user, and return it."""
    own = Path(os.path.expanduser("~/.docker"))
    config: dict[str, Any] = {"cliPluginsExtraDirs": [str(own / "cli-plugins")]}
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):  # it names no proxies
        config["proxies"] = json.loads((own / "config.json").read_bytes())["proxies"]
    (directory / "config.json").write_text(json.dumps(config))
    return config


def _make_environment(settings: NodeSettings, config: Path) -> dict[str, str]:
    inherited = os.environ.items()  # noqa: TID251 - the command asks registries for tokens
    return {
        **{name: value for name, value in inherited if name.upper().endswith("_PROXY")},
        **BUILD_ENVIRONMENT,
        **dict.fromkeys(_GIT_SWITCHES, "0"),
        **dict.fromkeys(("DOCKER_CONFIG", "HOME", "TMPDIR"), str(config)),
        "DOCKER_HOST": settings.docker_host,
        "PATH": os.pathsep.join(os.get_exec_path()),
    }
