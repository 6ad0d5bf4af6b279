"""Edits a Compose file at random: a key gets another value, something comes or goes.

A file is a plain mapping, written as JSON, which is YAML. Values that no engine takes are among
those that are drawn: they have to be refused while what ran before goes on.
"""

from __future__ import annotations

import copy
import json
import random
from collections.abc import Mapping
from typing import Any, Final

__all__ = ["NAMES", "VARIABLES", "File", "a_file", "edited", "text_of"]

File = dict[str, Any]
NAMES: Final = ("api", "db", "web")
VARIABLES: Final = (("KEY_ONE", "one"), ("KEY_TWO", "two"))
ADDED_LABELS: Final = ("dray.", "com.docker.")
"""How labels begin that every container gets."""
"""What secrets are read from."""
_FOLDER: Final = {"type": "tmpfs", "device": "tmpfs"}

# By key of a service: what it may become; None removes it.
_SERVICE: Final[Mapping[str, tuple[Any, ...]]] = {
    "image": ("app:1", "app:2"),
    "command": (None, ["sleep", "1000"], ["sleep", "2000"]),
    "environment": (None, {"A": "1"}, {"A": "2", "B": ""}, {"": "x"}),
    "hostname": (None, "one", "h" * 64, "h" * 65),
    "domainname": (None, "example.org", "d" * 65),
    "labels": (None, {"a": "1"}, {"a": "2"}),
    "working_dir": (None, "/opt", "opt"),
    "user": (None, "0", "1000:1000"),
    "group_add": (None, ["1001"]),
    "init": (None, True, False),
    "tty": (None, True),
    "read_only": (None, True),
    "stop_signal": (None, "SIGINT", "SIGNONE"),
    "cap_add": (None, ["NET_ADMIN"], ["CAP_SYS_NICE"], ["NET_ADMINS"]),
    "cap_drop": (None, ["ALL"], ["MKNOD"]),
    "security_opt": (None, ["no-new-privileges:true"], ["no-new-things"]),
    "sysctls": (None, {"net.core.somaxconn": "1024"}, {"vm.swappiness": "10"}),
    "ulimits": (None, {"nofile": 1024}, {"nofile": -1}, {"files": 5}, {"nproc": 512}),
    "shm_size": (None, "1m", "2m"),
    "mem_limit": (None, "64m", "32m", "1m"),
    "memswap_limit": (None, "128m"),
    "cpu_shares": (None, 512, 1),
    "cpus": (None, 0.5, 0.001),
    "pids_limit": (None, 100),
    "oom_score_adj": (None, 100),
    "extra_hosts": (None, ["other=192.0.2.1"], ["other=nowhere"]),
    "dns_search": (None, ["example.org"]),
    "expose": (None, ["80"], ["80", "81"]),
    "container_name": (None, None, "one-of-a-kind"),
    "restart": (None, "always", "unless-stopped"),
    "pid": (None, "host", "private"),
    "ipc": (None, "private", "shareable", "none", "public"),
    "healthcheck": (None, {"disable": True}, {"test": ["CMD", "true"], "interval": "200ms"}),
    "logging": (None, {"driver": "json-file", "options": {"max-size": "1m"}},
                {"driver": "json-file", "options": {"max-sizes": "1m"}}),
    "tmpfs": (None, ["/scratch"], ["/scratch:size=1m"], ["/scratch:sized=1m"]),
    "volumes": (None, ["data:/data"], ["cache:/cache"], ["data:/data:ro", "cache:/cache"],
                ["/anonymous"], ["cache:/"]),
    "configs": (None, ["text"], [{"source": "text", "target": "/etc/text"}]),
    "secrets": (None, ["key"]),
    "networks": (None, ["back"], ["front"], ["back", "front"],
                 {"back": {"aliases": ["store"]}}),
    "network_mode": (None, None, "none", "host"),
    "depends_on": (None, None, {"db": {"condition": "service_started", "restart": True}}),
    "ports": (None, ["8080:80"], ["8081:80"], ["8080:80", "8081:81"], ["80"],
              [{"target": 80, "published": "9090", "mode": "host"}],
              [{"target": 80, "published": "9091", "mode": "host"}]),
    "x-dray": (None, {"session_affinity": "client_ip"}, {"priority": 5}),
}  # fmt: skip
_DEPLOY: Final[Mapping[str, tuple[Any, ...]]] = {
    "replicas": (None, 0, 1, 2, 3),
    "mode": (None, None, "replicated", "global"),
    "endpoint_mode": (None, "vip", "dnsrr"),
    "labels": (None, {"tier": "1"}, {"tier": "2"}),
    "update_config": (None, {"order": "start-first"}, {"order": "stop-first", "parallelism": 0},
                      {"order": "start-first", "parallelism": 2}),
    "placement": (None, {"max_replicas_per_node": 1}, {"constraints": ["node.labels.zone==a"]}),
}  # fmt: skip
# Of the whole file, by section and entry.
_TOP: Final[Mapping[tuple[str, str], tuple[Any, ...]]] = {
    ("volumes", "data"): ({}, {"labels": {"a": "1"}}),
    ("volumes", "cache"): (
        {"driver_opts": {**_FOLDER, "o": "size=1m"}},
        {"driver_opts": {**_FOLDER, "o": "size=9m"}},
        {"driver_opts": {**_FOLDER, "o": "size=9m"}, "labels": {"a": "1"}},
        {"driver_opts": {**_FOLDER, "o": "size=9m"}, "name": "other-cache"},
        {},
    ),
    ("networks", "back"): ({}, {"internal": True}, {"labels": {"a": "1"}}, {"name": "store"}),
    ("networks", "front"): ({}, {"internal": True}, {"attachable": True}),
    ("configs", "text"): ({"content": "one"}, {"content": "two"}),
    ("secrets", "key"): ({"environment": "KEY_ONE"}, {"environment": "KEY_TWO"}),
}


def a_file(rng: random.Random) -> File:
    """Return a file to begin with."""
    top: File = {"name": "shop", "services": {}}
    for (section, name), values in _TOP.items():
        top.setdefault(section, {})[name] = copy.deepcopy(values[0])
    for name in NAMES[: rng.randint(1, 2)]:
        top["services"][name] = {"image": "app:1"}
    return top


def edited(rng: random.Random, before: File) -> tuple[File, str]:
    """Return a file with one to three changes, and what they are."""
    after = copy.deepcopy(before)
    told = [_change(rng, after) for _ in range(rng.choice((1, 1, 1, 2, 3)))]
    return after, "; ".join(told)


def text_of(file: File) -> str:
    """Return a file as it is saved."""
    return json.dumps(file, indent=1)


def _change(rng: random.Random, file: File) -> str:
    kind = rng.random()
    services = file["services"]
    if kind < 0.2:
        section, name = rng.choice(list(_TOP))
        value = rng.choice(_TOP[section, name])
        file[section][name] = copy.deepcopy(value)
        return f"{section}.{name}: {value}"
    if kind < 0.27:
        name = rng.choice(NAMES)
        if name in services and len(services) > 1:
            del services[name]
            return f"services.{name} removed"
        services[name] = {"image": "app:1"}
        return f"services.{name} recreated"
    name = rng.choice(list(services))
    deploy = services[name].get("deploy", {})
    is_deploy = kind < 0.5
    holder, values = (deploy, _DEPLOY) if is_deploy else (services[name], _SERVICE)
    key = rng.choice(list(values))
    value = rng.choice(values[key])
    holder.pop(key, None)
    if value is not None:
        holder[key] = copy.deepcopy(value)
    if deploy:
        services[name]["deploy"] = deploy
    return f"services.{name}.{'deploy.' if is_deploy else ''}{key}: {value}"
