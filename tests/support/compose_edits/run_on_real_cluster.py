"""Asks a real cluster whether a project after each edit is what its file says, or what it was.

Files are applied by the command as users have it. Then the engine, the node's DNS and the published
ports are asked and held against the text of the file: dray's own model is not in between.
"""

from __future__ import annotations

import random
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final, TypeAlias

import dns.message
import dns.rdatatype

from tests.e2e.cluster import Cluster
from tests.e2e.fault_runner import ASK
from tests.lab import Host
from tests.support.compose_edits.outcome import Outcome
from tests.support.compose_edits.random_edits import (
    ADDED_LABELS,
    VARIABLES,
    File,
    a_file,
    edited,
    text_of,
)

__all__ = ["run_edits_on"]

UP_WITHIN_S: Final = 60
LOOKS: Final = 20  # at what follows a change by itself, such as names
PAUSE_S: Final = "0.1"
_IMAGES: Final = {"app:1": "dray-test/busybox:1", "app:2": "dray-test/web:1"}
_SERVE: Final = "trap exit TERM INT; httpd -p 80 -h /www; while :; do sleep 0.2; done"
_SIZES: Final = {"k": 2**10, "m": 2**20}
Json: TypeAlias = Any
# Runs on a host: prints how a port answers.
_ASK: Final = """
import socket, sys
asked = socket.create_connection((sys.argv[1], int(sys.argv[2])), timeout=3)
asked.send(b"GET / HTTP/1.0\\r\\n\\r\\n")
print(asked.recv(8).decode())
"""


def _size(text: str) -> int:
    return int(text[:-1]) * _SIZES[text[-1]]


def _same(value: Json) -> Json:
    return value


def _below(*path: str) -> Callable[[Json], Json]:
    def read(inspected: Json) -> Json:
        for step in path:
            inspected = inspected.get(step)
        return inspected

    return read


def _read_default_pids_limit(host: Host) -> int:
    """Return the limit that the manual promises; each host's process namespace has its own."""
    paths = [f"/proc/sys/kernel/{name}" for name in ("pid_max", "threads-max")]
    return max(4_096, min(map(int, host.exec(["cat", *paths]).stdout.split())) // 4)


def _limits(inspected: Json) -> dict[str, int]:
    return {each["Name"]: each["Hard"] for each in inspected["HostConfig"]["Ulimits"] or ()}


def _options(inspected: Json) -> list[str]:
    """Return what the engine has not added by itself, as it does for `pid: host`."""
    return [o for o in inspected["HostConfig"]["SecurityOpt"] or () if o != "label=disable"]


# By key of a service: what the engine says, how the file says it, and what holds without the key.
_TOLD: Final[Mapping[str, tuple[Callable[[Json], Json], Callable[[Json], Json], Json]]] = {
    "domainname": (_below("Config", "Domainname"), _same, ""),
    "working_dir": (_below("Config", "WorkingDir"), _same, ""),
    "user": (_below("Config", "User"), _same, ""),
    "tty": (_below("Config", "Tty"), _same, False),
    "init": (_below("HostConfig", "Init"), _same, None),
    "read_only": (_below("HostConfig", "ReadonlyRootfs"), _same, False),
    "group_add": (_below("HostConfig", "GroupAdd"), _same, None),
    "security_opt": (_options, _same, []),
    "sysctls": (lambda each: each["HostConfig"].get("Sysctls"), _same, None),
    "ulimits": (_limits, _same, {}),
    "mem_limit": (_below("HostConfig", "Memory"), _size, 0),
    "cpu_shares": (_below("HostConfig", "CpuShares"), _same, 0),
    "cpus": (_below("HostConfig", "NanoCpus"), lambda cpus: int(cpus * 10**9), 0),
    "pids_limit": (_below("HostConfig", "PidsLimit"), _same, _read_default_pids_limit),
    "oom_score_adj": (_below("HostConfig", "OomScoreAdj"), _same, 0),
    "pid": (_below("HostConfig", "PidMode"), _same, ""),
}


def run_edits_on(cluster: Cluster, host: Host, folder: Path, seed: int, count: int) -> Outcome:
    """Edit one project again and again on a cluster of one node; look at it after each time.

    Args:
        cluster: The cluster.
        host: Its node.
        folder: Where files are written.
        seed: What is drawn.
        count: How many edits.
    """
    rng, outcome = random.Random(seed), Outcome()
    taken: File | None = None
    file, told = a_file(rng), "the first file"
    path = folder / f"edited-{seed}.json"
    (folder / ".env").write_text("".join(f"{name}={value}\n" for name, value in VARIABLES))
    for number in range(count):
        runs = _for_engine(file)
        path.write_text(text_of(runs))
        status, out, err = cluster.try_dray(
            *("up", "-f", str(path), "--remove-orphans", "--timeout", f"{UP_WITHIN_S}s"),
            limit_s=UP_WITHIN_S + 30.0,
        )
        what = _what(status, out, err)
        outcome.counts[what.partition(":")[0]] += 1
        print(f"{number}: {what[:200]}  ({told[:100]})", file=sys.stderr, flush=True)
        if status == 0:
            taken = file
        elif what.startswith("waits"):
            outcome.wrong.append(f"seed {seed}, edit {number} ({told}): {what}")
            return outcome
        if taken is not None:
            wrong = _lasting(host, _for_engine(taken))
            if wrong:
                outcome.wrong.append(f"seed {seed}, edit {number} ({told}): {what}; {wrong}")
                return outcome
        file, told = edited(rng, taken or a_file(rng))
    return outcome


def _for_engine(file: File) -> File:
    """Return a file with images that are there, and short times."""
    services = {}
    for name, service in file["services"].items():
        deploy = dict(service.get("deploy") or {})
        deploy["update_config"] = {"monitor": "200ms", **(deploy.get("update_config") or {})}
        deploy["restart_policy"] = {"delay": "0s"}
        if deploy.get("placement", {}).get("constraints"):
            del deploy["placement"]
        word = " ".join(service.get("command") or ("sleep", "0"))
        services[name] = {
            **service,
            "image": _IMAGES[service["image"]],
            "command": ["sh", "-c", f": {word}; {_SERVE}"],
            "stop_grace_period": "1s",
            "deploy": deploy,
        }
        services[name].pop("restart", None)
    return {**file, "services": services}


def _what(status: int, out: str, err: str) -> str:
    """Return what users were told, in a few words."""
    last = " | ".join((err or out).strip().splitlines()[-3:])
    match status:
        case 0:
            return "converged"
        case 1 if "paused" not in last:
            return f"refused: {last}"
        case 3:
            return f"rolled back: {last}"
        case _:
            return f"waits: {last}"


def _lasting(host: Host, file: File) -> str:
    """Return what is not as the file says, after the time that names and ports may take."""
    wrong: list[str] = []
    for _ in range(LOOKS):
        wrong = list(_differences(host, file))
        if not wrong:
            return ""
        host.exec(["sleep", PAUSE_S])
    return "; ".join(wrong)


def _differences(host: Host, file: File) -> Iterator[str]:
    api = host.docker.api
    running: dict[str, list[Json]] = {name: [] for name in file["services"]}
    for each in api.containers(filters={"label": "dray.project=shop"}):
        running.setdefault(each["Labels"]["dray.service"], []).append(
            api.inspect_container(each["Id"])
        )
    for name, containers in running.items():
        service = file["services"].get(name)
        if service is None:
            yield f"{name} still runs"
            continue
        deploy = service["deploy"]
        wanted = 1 if deploy.get("mode") == "global" else deploy.get("replicas", 1)
        if len(containers) != wanted:
            yield f"{name}: {len(containers)} containers, {wanted} are asked for"
        for each in containers:
            yield from (f"{name}: {text}" for text in _of_container(host, file, service, each))
        if containers:
            yield from _reached(host, name, service, containers)
            yield from _named(host, name, service, containers)


def _of_container(host: Host, file: File, service: File, inspected: Json) -> Iterator[str]:
    for key, (read, as_told, default) in _TOLD.items():
        wanted = as_told(service[key]) if key in service else default
        wanted = wanted(host) if callable(wanted) else wanted
        if key == "oom_score_adj" and key not in service:  # that of a new container
            has_data = any(text.count(":") == 1 for text in service.get("volumes") or ())
            wanted = 700 if has_data else 1000
        if (found := read(inspected)) != wanted and (found or wanted):
            yield f"{key} is {found!r}"
    config = inspected["Config"]
    if config["Image"] != service["image"] or config["Cmd"] != service["command"]:
        yield f"it runs {config['Image']} {config['Cmd']}"
    if "hostname" in service and config["Hostname"] != service["hostname"]:
        yield f"hostname is {config['Hostname']}"
    variables = {f"{name}={value}" for name, value in (service.get("environment") or {}).items()}
    own = {each for each in config["Env"] if re.match(r"[AB]=", each)}
    if own != variables:
        yield f"environment is {sorted(own)}"
    labels = {
        name: text for name, text in config["Labels"].items() if not name.startswith(ADDED_LABELS)
    }
    if labels != (service.get("labels") or {}):
        yield f"labels are {labels}"
    yield from _mounts(host, file, service, inspected)


def _mounts(host: Host, file: File, service: File, inspected: Json) -> Iterator[str]:
    """Yield volumes that were made otherwise, and files with other content."""
    mounted = {each["Destination"]: each for each in inspected["Mounts"]}
    for text in service.get("volumes") or ():
        source, _, rest = text.partition(":")
        if not rest:
            continue
        target, _, mode = rest.partition(":")
        found = mounted.get(target)
        if found is None or found["RW"] is (mode == "ro"):
            yield f"{target} is {found}"
            continue
        made = host.docker.api.inspect_volume(found["Name"])
        options = made["Options"] or {}
        labels = {
            key: value for key, value in made["Labels"].items() if not key.startswith(ADDED_LABELS)
        }
        asked = file["volumes"][source]
        if options != asked.get("driver_opts", {}) or labels != asked.get("labels", {}):
            yield f"{target} is of a volume made with {options}, {labels}"
    wanted = {
        (each if isinstance(each, str) else each["target"]).removeprefix("/"): file["configs"][
            "text"
        ]["content"]
        for each in service.get("configs") or ()
    }
    for target, content in wanted.items():
        source = mounted[f"/{target}"]["Source"]
        found = host.outside_path(source).read_text()
        if found != content:
            yield f"/{target} has the content {found!r}"


def _reached(host: Host, name: str, service: File, containers: list[Json]) -> Iterator[str]:
    """Yield published ports that do not lead to a service."""
    if service.get("network_mode"):
        return  # nothing is published then, as with Docker
    for text in service.get("ports") or ():
        port = text.get("published") if isinstance(text, dict) else text.partition(":")[0]
        is_served = isinstance(text, dict) or text.endswith(":80")
        if not is_served or len(containers) != 1:
            continue
        command = [sys.executable, "-I", "-S", "-c", _ASK, str(host.address), str(port)]
        done = host.exec(command, check=False)
        if not done.stdout.startswith("HTTP"):
            yield f"{name}: port {port} does not answer: {done.stderr.strip()[-100:]}"


def _named(host: Host, name: str, service: File, containers: list[Json]) -> Iterator[str]:
    """Yield what the node's DNS answers wrongly for a service: its own address, or all of them."""
    if service.get("network_mode") or "networks" in service:
        return  # who may ask for it is another matter
    query = dns.message.make_query(f"{name}.shop.dray.internal.", "A").to_wire().hex()
    gateways = host.exec(["ip", "-4", "-o", "address", "show", "dev", "dray0"]).stdout.split()
    gateway = gateways[gateways.index("inet") + 1].partition("/")[0]
    done = host.exec([sys.executable, "-I", "-S", "-c", ASK, gateway, query], check=False)
    if done.returncode:
        yield f"{name}: DNS does not answer: {done.stderr.strip()[-100:]}"
        return
    answer = dns.message.from_wire(bytes.fromhex(done.stdout.strip()))
    found = {
        item.address for each in answer.answer if each.rdtype == dns.rdatatype.A for item in each
    }
    own = {
        network["IPAddress"]
        for each in containers
        for network in each["NetworkSettings"]["Networks"].values()
    }
    is_balanced = service["deploy"].get("endpoint_mode", "vip") == "vip"
    if (found == own) is is_balanced or not found:
        yield f"{name}: its name answers {sorted(found)}, its containers have {sorted(own)}"
