"""Makes the stack files of a folder deployable in the lab, and notes what that takes.

A stack file of somebody else lacks his variables, files, networks, secrets, node labels and volume
drivers. They are supplied here, the same for whoever deploys it. The file's text stays as it is but
for what would keep it from running beside others in a lab: published ports get numbers of their
own, and names of hosts and folders of the machine that are not there are replaced. A second file
beside it puts a small image that stays up into the place of every service's program.
"""

from __future__ import annotations

import dataclasses
import itertools
import json
import re
import subprocess
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import yaml

from tests.lab.images import Image
from tests.lab.process import program_environment

__all__ = ["SHARED", "STAY", "Stack", "prepare"]

SHARED: Final = "/srv"
"""A network file system on every host: a Swarm's bind mounts need one to follow their tasks."""

_STAY: Final = """#!/bin/sh
trap 'exit 0' TERM INT
while :; do sleep 1000 & wait $!; done
"""
# Says which of the names have no address. `ping` asks as a program does, with the search domains.
_MISSING: Final = """#!/bin/sh
for name; do
  (ping -c 1 -W 1 "$name" 2>&1 | grep -q 'bad address' && echo "$name") &
done
wait
"""
STAY: Final = Image(
    "dray-test/stay:1",
    files={"/stay": _STAY, "/missing": _MISSING},
    config={"Entrypoint": ["/stay"]},
)
_VARIABLE: Final = re.compile(
    r"(?<!\$)(?:\$\$)*\$(?:\{(?P<braced>[A-Za-z_]\w*)(?P<rest>[^}]*)\}|(?P<plain>[A-Za-z_]\w*))"
)
_PUBLISHED: Final = re.compile(
    r"""(?P<before>["']?(?:\d+\.\d+\.\d+\.\d+:)?)(?P<port>\$\{[^}]*\}|\d+)(?P<after>:.+)""", re.S
)
_HOST: Final = re.compile(r"(?P<before>.*node\.hostname\s*==\s*)(?P<name>[\w.-]+)(?P<after>.*)")
_LABEL: Final = re.compile(r"\s*(node|engine)\.labels\.([^\s=!]+)\s*==\s*(.+?)\s*", re.I)
# What each host of the lab has of its own; folders are made there.
_OWN: Final = ("/etc/", "/var/", "/run/", "/proc", "/sys")
_DOCKERS_NETWORKS: Final = frozenset({"bridge", "host", "none", "ingress", "docker_gwbridge"})
_CONFIG_LIMIT_S: Final = 60.0
FIRST_PORT: Final = 20_000

Edit = tuple[int, int, str]
Keys = tuple[str | int, ...]


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class Stack:
    """A stack file that can be deployed.

    Attributes:
        path: Where it is in the folder of stacks.
        name: What it is deployed as.
        folder: Where its copy is.
        files: The copy, and the file that replaces the programs.
        variables: What the file takes from the environment.
        config: What `docker stack config` says that it comes to; empty: it refuses the file.
        refused: Why.
        labels: Labels of nodes and engines, ("node", key, value), that constraints ask for.
    """

    path: str
    name: str
    folder: Path
    files: tuple[Path, Path]
    variables: Mapping[str, str]
    config: Mapping[str, Any]
    refused: str
    labels: tuple[tuple[str, str, str], ...]

    def external(self, section: str) -> list[str]:
        """Return the names of the external networks, volumes, configs or secrets."""
        entries = {key: each or {} for key, each in (self.config.get(section) or {}).items()}
        named = [each.get("name") or key for key, each in entries.items() if each.get("external")]
        return sorted(set(named) - _DOCKERS_NETWORKS)

    def drivers(self) -> list[str]:
        """Return the volume drivers that Docker does not bring along."""
        entries = (each or {} for each in (self.config.get("volumes") or {}).values())
        return sorted({each.get("driver") or "local" for each in entries} - {"local"})

    def supplied(self) -> dict[str, list[str]]:
        """Return all that the file needs and does not have."""
        found: dict[str, list[str]] = {
            "variables": sorted(self.variables),
            "labels": [f"{kind}.labels.{key}={value}" for kind, key, value in self.labels],
            "volume_drivers": self.drivers(),
        }
        for section in ("networks", "volumes", "configs", "secrets"):
            found[section] = self.external(section)
        return {key: value for key, value in found.items() if value}

    def neighbours(self) -> dict[str, list[str]]:
        """Return for each service the names by which it shall find the others."""
        services: Mapping[str, Any] = self.config["services"]
        networks = {name: _networks(each) for name, each in services.items()}
        return {
            name: sorted(
                {
                    found
                    for other, theirs in networks.items()
                    for network in theirs.keys() & mine.keys()
                    if other != name
                    for found in (
                        *(other, f"tasks.{other}", f"{self.name}_{other}"),
                        *theirs[network],
                    )
                }
            )
            for name, mine in networks.items()
        }


def _networks(service: Mapping[str, Any]) -> dict[str, list[str]]:
    """Return the networks of a service, and its further names there."""
    if service.get("network_mode") in ("host", "none"):
        return {}
    given = service.get("networks") or {"default": None}
    return {key: list((each or {}).get("aliases") or ()) for key, each in given.items()}


def prepare(
    paths: Sequence[str],
    folder: Path,
    shared: Path,
    hosts: Sequence[str],
) -> list[Stack]:
    """Return the stacks at paths of a folder, which is a copy that is written to.

    Args:
        paths: Relative to the folder.
        folder: The copy.
        shared: The folder that hosts will see as `SHARED`.
        hosts: Names of hosts, in turn for those that constraints name.
    """
    ports = itertools.count(FIRST_PORT)
    return [
        _prepare(path, f"s{number}", folder, shared, hosts, ports)
        for number, path in enumerate(paths, start=1)
    ]


def _prepare(
    path: str,
    name: str,
    folder: Path,
    shared: Path,
    hosts: Sequence[str],
    ports: Iterator[int],
) -> Stack:
    file = folder / path
    own = file.with_name(f"{file.name}.stay.yml")
    try:
        text = file.read_text(encoding="utf-8-sig")
        root = yaml.compose(text, Loader=yaml.SafeLoader)
        tree = yaml.safe_load(text)
        services = {key: each or {} for key, each in tree["services"].items()}
        assert root is not None
    except (yaml.YAMLError, UnicodeDecodeError, TypeError, KeyError, AttributeError) as error:
        why = f"unreadable: {' '.join(str(error).split())}"
        return Stack(path, name, file.parent, (file, own), {}, {}, why, ())
    scalars = list(_scalars(root, ()))
    variables = _variables(scalars, ports)
    needs = _Needs(file.parent, shared, hosts, ports, name, _made(tree, "networks"))
    for keys, node in scalars:
        needs.look(keys, node, text[node.start_mark.index : node.end_mark.index])
    for start, end, new in sorted(set(needs.edits), reverse=True):
        text = text[:start] + new + text[end:]
    file.write_text(text)
    own.write_text(json.dumps(_stays(tree.get("version"), services)))
    config, refused = _config(file, own, variables)
    for source in _bound(config):
        _make(shared / source, is_file=_is_file(source))
    labels = tuple(sorted(set(_labels(config))))
    return Stack(path, name, file.parent, (file, own), variables, config, refused, labels)


def _scalars(node: yaml.Node, keys: Keys) -> Iterator[tuple[Keys, yaml.ScalarNode]]:
    """Yield all values with their places; those of an anchor wherever it is used."""
    if isinstance(node, yaml.ScalarNode):
        yield keys, node
    elif isinstance(node, yaml.SequenceNode):
        for index, each in enumerate(node.value):
            yield from _scalars(each, (*keys, index))
    elif isinstance(node, yaml.MappingNode):
        for key, each in node.value:
            yield from _scalars(each, (*keys, str(key.value)))


def _variables(
    scalars: Sequence[tuple[Keys, yaml.ScalarNode]], ports: Iterator[int]
) -> dict[str, str]:
    """Return a value that suits its place for each variable that has none."""
    found: dict[str, str] = {}
    for keys, node in scalars:
        for match in _VARIABLE.finditer(node.value):
            variable = match["braced"] or match["plain"]
            if (match["rest"] or "").lstrip(":").startswith(("-", "+")) or variable in found:
                continue
            plain = variable.lower().replace("_", "-")
            is_source = keys[2:3] == ("volumes",) and match.start() == 0
            if is_source and keys[-1] != "target":
                found[variable] = f"{SHARED}/{plain}"
            elif "extra_hosts" in keys:
                found[variable] = f"{plain}:192.0.2.{len(found) + 1}"
            elif re.search(r"(^|_)P?[UG]?ID$", variable):
                found[variable] = "1000"
            elif variable.endswith("PORT"):
                found[variable] = str(next(ports))
            else:
                found[variable] = plain
    return found


class _Needs:
    """Finds what to replace in a file, and makes the files and folders that it mounts."""

    def __init__(
        self,
        folder: Path,
        shared: Path,
        hosts: Sequence[str],
        ports: Iterator[int],
        name: str,
        networks: Collection[str],
    ) -> None:
        self.edits: list[Edit] = []
        self._replaced: dict[str, str] = {}
        self._folder = folder
        self._shared = shared
        self._hosts = itertools.cycle(hosts)
        self._ports = ports
        self._name = name
        self._networks = networks

    def look(self, keys: Keys, node: yaml.ScalarNode, raw: str) -> None:
        """Look at one value, with its text as it stands in the file."""
        match keys:
            case ("services", _, "ports", int()) if found := _PUBLISHED.fullmatch(raw):
                port = self._instead(found["port"], lambda: str(next(self._ports)))
                self._replace(node, found["before"] + port + found["after"])
            case ("services", _, "ports", int(), "published"):
                self._replace(node, self._instead(raw.strip("\"'"), lambda: str(next(self._ports))))
            case ("services", _, "deploy", "placement", "constraints", int()):
                if found := _HOST.fullmatch(raw):
                    host = self._instead(found["name"], lambda: next(self._hosts))
                    self._replace(node, found["before"] + host + found["after"])
            case ("services", _, "volumes", int()) if raw.lstrip("\"'").startswith(("/", "./")):
                self._source(node, raw, node.value.partition(":")[0])
            case ("services", _, "volumes", int(), "source") if node.value.startswith(("/", ".")):
                self._source(node, raw, node.value)
            case ("services", _, "healthcheck", "test"):  # asks for programs of theirs
                self._replace(node, '["NONE"]' + "\n" * raw.endswith("\n"))
            case ("services", _, "healthcheck", "test", 0):
                self._replace(node, '"NONE"')
            case ("networks", network, "name") if network in self._networks:
                self._replace(node, json.dumps(f"{node.value}-{self._name}"))  # others may have it
            case ("configs" | "secrets", _, "file"):
                self._source(node, raw, node.value, is_file=True)
            case ("services", _, "env_file", *_):
                _make(self._folder / node.value, is_file=True, content="SUPPLIED=yes\n")
            case _:
                pass

    def _instead(self, old: str, new: Any) -> str:
        """Return what stands for a value in this file, always the same."""
        return self._replaced.setdefault(old, new())

    def _replace(self, node: yaml.ScalarNode, new: str) -> None:
        self.edits.append((node.start_mark.index, node.end_mark.index, new))

    def _source(
        self, node: yaml.ScalarNode, raw: str, source: str, *, is_file: bool = False
    ) -> None:
        """Supply what is mounted: in the shared folder if the machine has no such path."""
        is_file = is_file or _is_file(source)
        if not source.startswith("/"):
            _make(self._folder / source, is_file=is_file)
        elif source.startswith(f"{SHARED}/"):
            _make(self._shared / source.removeprefix(f"{SHARED}/"), is_file=is_file)
        elif not source.startswith(_OWN) and not Path(source).exists():
            _make(self._shared / source.lstrip("/"), is_file=is_file)
            self._replaced[source] = SHARED + source
            self._replace(node, raw.replace(source, SHARED + source, 1))


def _made(tree: Mapping[str, Any], section: str) -> set[str]:
    """Return the keys of what a file does not expect to be there."""
    entries = (tree.get(section) or {}).items()
    return {key for key, each in entries if not (each or {}).get("external")}


def _is_file(source: str) -> bool:
    return re.search(r"\.[a-z]{3,6}$", source) is not None


def _bound(config: Mapping[str, Any]) -> Iterator[str]:
    """Yield what services mount of the shared folder, also where a variable names it."""
    for service in (config.get("services") or {}).values():
        for mount in service.get("volumes") or ():
            source = mount.get("source") or ""
            if mount["type"] == "bind" and source.startswith(f"{SHARED}/"):
                yield source.removeprefix(f"{SHARED}/")


def _make(path: Path, *, is_file: bool, content: str = "supplied\n") -> None:
    if path.exists() or "$" in str(path):
        return
    if is_file:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    else:
        path.mkdir(parents=True)


def _stays(version: object, services: Mapping[str, Any]) -> dict[str, Any]:
    """Return a Compose file that has each service run the image that stays up."""
    stays: dict[str, Any] = {} if version is None else {"version": version}
    stays["services"] = {}
    for name, service in services.items():
        own: dict[str, Any] = {"image": STAY.reference, "entrypoint": ["/stay"]}
        if "user" in service:
            own["user"] = "0"  # the image has no users of theirs
        stays["services"][name] = own
    return stays


def _config(file: Path, own: Path, variables: Mapping[str, str]) -> tuple[Mapping[str, Any], str]:
    """Return what Docker makes of the file, and why it refuses it."""
    done = subprocess.run(
        ["docker", "stack", "config", "-c", str(file), "-c", str(own)],
        capture_output=True,
        text=True,
        cwd=file.parent,
        env=program_environment(variables),
        timeout=_CONFIG_LIMIT_S,
        check=False,
    )
    if done.returncode:
        said = [line for line in done.stderr.splitlines() if "level=warning" not in line]
        return {}, " ".join(" ".join(said).split())[:300]
    return yaml.safe_load(done.stdout), ""


def _labels(config: Mapping[str, Any]) -> Iterator[tuple[str, str, str]]:
    for service in (config.get("services") or {}).values():
        placement = (service.get("deploy") or {}).get("placement") or {}
        for constraint in placement.get("constraints") or ():
            if found := _LABEL.fullmatch(constraint):
                yield found[1].lower(), found[2], found[3]
