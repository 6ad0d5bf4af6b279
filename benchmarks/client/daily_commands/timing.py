"""Runs and times the commands. It is a script, because it runs in the network of the lab."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

TIMEOUT_S: Final = 180.0
POLL_S: Final = 0.05
SETTLE_S: Final = 10.0  # a new cluster is still adding members to etcd
MONITOR_S: Final = 6.0  # the cluster still watches a new service after `dray compose up -d`
ROUND_TRIP_S: Final = 0.1
API_PORT: Final = 7400
SERVICES: Final = 30
# With the number of turns.
SHORT_COMMANDS: Final = {
    "ps": (["ps"], 15),
    "logs web": (["logs", "web"], 15),
    "exec web true": (["exec", "-T", "web", "true"], 15),
    "run --rm web true": (["run", "--rm", "-T", "web", "true"], 5),
    "unchanged up": (["up"], 9),
}
LONG_TURNS: Final = 3
FLOOR_PROGRAM: Final = "import grpc.aio, google.protobuf.descriptor_pool, os; os._exit(0)"


@dataclass(frozen=True, slots=True)
class Tool:
    """dray, `dray compose` or Compose, with the address at which it publishes the site."""

    command: Sequence[str]
    host: str
    port: int
    is_compose: bool = False

    def run(self, *arguments: str, **variables: str) -> None:
        """Run a command as dray spells it; exit if it fails."""
        if self.is_compose:
            arguments = tuple(word for word in arguments if word != "--in-place")
            arguments += ("-d",) if arguments[0] == "up" else ()
        done = subprocess.run(
            [*self.command, *arguments],
            env={**os.environ, "PORT": str(self.port), **variables},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            sys.exit(f"{done.args} exited with {done.returncode}: {done.stderr[-1000:]}")

    def change(self, *commands: str, path: str = "/page", **variables: str) -> None:
        """Run commands, and wait until the site serves."""
        for command in commands:
            self.run(*command.split(), **variables)
        deadline_s = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline_s:
            connection = http.client.HTTPConnection(self.host, self.port, timeout=TIMEOUT_S)
            with contextlib.closing(connection), contextlib.suppress(OSError):
                connection.request("GET", path)
                if connection.getresponse().status == http.client.OK:
                    return
            time.sleep(POLL_S)
        sys.exit(f"the site does not serve after {self.command[0]} {commands}")


def time_in_turns(
    tools: dict[str, Tool],
    step: Callable[[Tool], None],
    turns: int,
    prepare: Callable[[Tool], None] = lambda _: None,
) -> dict:
    """Return the median time of a step with each tool; `prepare` is not timed."""
    times_s: dict[str, list[float]] = {name: [] for name in tools}
    for _ in range(turns):
        for name, tool in tools.items():
            prepare(tool)
            began_s = time.monotonic()
            step(tool)
            times_s[name].append(time.monotonic() - began_s)
    return {name: round(statistics.median(values), 3) for name, values in times_s.items()}


def time_short_commands(tools: dict[str, Tool], turns_max: int = sys.maxsize) -> dict:
    """Return a row for each command that changes no service."""
    return {
        name: time_in_turns(
            tools, lambda tool, words=words: tool.run(*words), min(turns, turns_max)
        )
        for name, (words, turns) in SHORT_COMMANDS.items()
    }


def time_long_commands(tools: dict[str, Tool]) -> dict:
    """Return a row for each command that replaces or restarts containers."""
    steps = {
        "up with a new variable": lambda tool: tool.change("up", RELEASE=str(time.time_ns())),
        "restart web": lambda tool: tool.change("restart web"),
        "restart --in-place web": lambda tool: tool.change("restart --in-place web"),
        "restart": lambda tool: tool.change("restart"),
        "stop and start": lambda tool: tool.change("stop", "start"),
    }
    return {name: time_in_turns(tools, step, LONG_TURNS) for name, step in steps.items()}


def deploy_first(tool: Tool) -> None:
    """Deploy the site, and wait until it has set up its database."""
    tool.change("up", path="/setup")


def time_compose_commands(tools: dict[str, Tool]) -> dict:
    """Return a row for each command that has a target, and remove the site afterwards."""

    def remove(tool: Tool) -> None:
        tool.run("down", "--volumes")

    rows = {"first up": time_in_turns(tools, deploy_first, LONG_TURNS, remove)}
    time.sleep(MONITOR_S)
    rows |= time_short_commands(tools)
    rows["restart"] = time_in_turns(tools, lambda tool: tool.change("restart"), LONG_TURNS)
    for tool in tools.values():
        remove(tool)
    return rows


async def relay_with_delay(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, delay_s: float
) -> None:
    """Pass on each piece after a delay, without holding back the next one."""
    loop = asyncio.get_running_loop()
    with contextlib.suppress(OSError):
        while data := await reader.read(2**16):
            loop.call_later(delay_s, writer.write, data)
    loop.call_later(delay_s, writer.close)


def start_proxy(host: str, round_trip_s: float) -> str:
    """Start a proxy to a scheduler that runs until this script exits, and return its address."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await asyncio.sleep(round_trip_s)  # the handshake of TCP
        far_reader, far_writer = await asyncio.open_connection(host, API_PORT)
        await asyncio.gather(
            relay_with_delay(reader, far_writer, round_trip_s / 2),
            relay_with_delay(far_reader, writer, round_trip_s / 2),
        )

    loop = asyncio.new_event_loop()
    server = loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", 0))
    threading.Thread(target=loop.run_forever, daemon=True).start()
    return f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


def count_round_trips(directory: Path, dray: str, host: str, image: str) -> dict:
    """Return the times of the short commands in a large project, from near and from far."""
    service = {"image": image, "command": ["sleep", "1d"], "init": True}
    names = ["web", *(f"worker{number}" for number in range(1, SERVICES))]
    directory.mkdir()
    (directory / "compose.yaml").write_text(json.dumps({"services": dict.fromkeys(names, service)}))
    os.chdir(directory)
    (context,) = subprocess.check_output([dray, "completion", "contexts"], text=True).split()
    tools = {
        name: Tool([dray, "--context", context, "--host", start_proxy(host, round_trip_s)], host, 0)
        for name, round_trip_s in (("near_s", 0.0), ("far_s", ROUND_TRIP_S))
    }
    tools["near_s"].run("up")
    rows = time_short_commands(tools, turns_max=5)
    for row in rows.values():
        row["round_trips"] = round((row["far_s"] - row["near_s"]) / ROUND_TRIP_S, 1)
    return rows


def main() -> None:
    """Print the rows as JSON."""
    directory, dray, compose, host, image, *parts = sys.argv[1:]
    os.chdir(Path(directory, "site"))
    tools = {
        "dray_s": Tool([dray], host, 8080),
        "compose_s": Tool([compose, "-p", "peer"], host, 8081, is_compose=True),
    }
    time.sleep(SETTLE_S)
    rows, compose_rows = {}, {}
    if "compose" in parts:
        translated = Tool([dray, "compose"], host, 8080, is_compose=True)
        compose_rows = time_compose_commands({**tools, "dray_s": translated})
    if {"short", "long"} & set(parts):
        rows["first up"] = time_in_turns(tools, deploy_first, 1)
    rows |= time_short_commands(tools) if "short" in parts else {}
    rows |= time_long_commands(tools) if "long" in parts else {}
    python = Tool([str(Path(dray).with_name("python")), "-c"], host, 0)
    floor = time_in_turns({"floor_s": python}, lambda tool: tool.run(FLOOR_PROGRAM), turns=15)
    result = {"rows": rows, "compose_rows": compose_rows, **floor}
    if "distance" in parts:
        result["distance"] = count_round_trips(Path(directory, "large"), dray, host, image)
    print(json.dumps(result))


if __name__ == "__main__":
    main()
