"""Measures what the nodes and etcd hold. It asks the kernel, the engines and etcd, not dray."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import re
from collections import Counter
from pathlib import Path
from typing import Final

from dray.host.core.proc import process_display_name
from dray.host.layout import HostLayout
from dray.host.store.settings import client_url
from dray.scheduler.store.core.keys import KEY_ROOT
from tests.lab import Host

# A file counts for the first of these that contains it.
DIRECTORIES: Final = {
    "daemon_logs": "/var/lib/dray/log",
    "log_archive": "/var/lib/dray/node/logs",
    "local_directories": "/var/lib/dray/node/directories",
    "etcd_wal": "/var/lib/dray/manager/etcd/member/wal",
    "etcd_data": "/var/lib/dray/manager/etcd",
    "dray_other": "/var/lib/dray",
    "dray_run": "/run/dray",
    "engine": "/var/lib/docker",
}
# Commands that print one line for each object.
LISTINGS: Final = {
    "interfaces": "ip -o link",
    "routes": "ip route show table all",
    "neighbours": "ip neighbour show nud permanent",
    "forwarding_entries": "bridge fdb show | grep ' dst '",
    "wireguard_peers": "wg show all peers",
    "listening_sockets": "ss -Hlntu",
    "iptables_rules": "{ iptables-save; ip6tables-save; } | grep '^-A'",
    "mounts": "cat /proc/1/mountinfo",
}
_ENGINE_PROGRAMS: Final = ("dockerd", "containerd")


def sample_node(host: Host) -> Counter[str]:
    """Return the quantities of one node."""
    sample: Counter[str] = Counter()
    for measure in (_measure_processes, _measure_disk, _measure_engine, _measure_network):
        sample.update(measure(host))
    return sample


def _measure_processes(host: Host) -> Counter[str]:
    sample: Counter[str] = Counter()
    daemons = host.lab.cgroups.processes(host.name, "user")
    for pid in daemons | host.own_processes():
        process = Path(f"/proc/{pid}")
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has exited
            name = _name_process((process / "cmdline").read_text().split("\0")[:-1])
            if not name or not (pid in daemons or name in _ENGINE_PROGRAMS):
                continue
            # PSS would depend on how many other hosts share the programs' files.
            status = (process / "status").read_text()
            fields = dict(re.findall(r"^(\w+):\s+(\d+)", status, re.MULTILINE))
            sample["processes"] += 1
            sample[f"rss_bytes/{name}"] += int(fields.get("VmRSS", 0)) * 1024
            sample[f"heap_bytes/{name}"] += int(fields.get("RssAnon", 0)) * 1024
            sample[f"threads/{name}"] += int(fields["Threads"])
            sample[f"descriptors/{name}"] += len(list((process / "fd").iterdir()))
    return sample


def _name_process(argv: list[str]) -> str:
    """Return a name without ids or paths; empty: it is one of the lab's helpers."""
    if any(word.endswith(("inside.py", "preloaded_cli.py")) for word in argv):
        return ""
    modules = [word for word in argv if word.startswith("dray.") and word != "dray.cli"]
    scripts = [Path(word).stem for word in argv if word.endswith(".py")]
    return next(iter(modules + scripts), "") or process_display_name(argv)


def _measure_disk(host: Host) -> Counter[str]:
    disk = os.statvfs(host.disk)
    sample = Counter({"disk_percent": round(100 * (1 - disk.f_bfree / disk.f_blocks))})
    seen: set[tuple[int, int]] = set()
    for name, directory in DIRECTORIES.items():
        for parent, directories, files in os.walk(host.outside_path(directory)):
            for entry in (*directories, *files):
                with contextlib.suppress(FileNotFoundError):
                    status = Path(parent, entry).lstat()
                    if (status.st_dev, status.st_ino) not in seen:
                        seen.add((status.st_dev, status.st_ino))
                        sample[f"disk_bytes/{name}"] += status.st_blocks * 512
                        sample[f"files/{name}"] += 1
    return sample


def _measure_engine(host: Host) -> dict[str, int]:
    api = host.docker.api
    return {
        "containers": len(api.containers(all=True)),
        "images": len(api.images()),
        "untagged_images": len(api.images(filters={"dangling": True})),
        "volumes": len(api.volumes()["Volumes"] or ()),
        "networks": len(api.networks()),
        "build_cache_bytes": sum(entry["Size"] for entry in api.df().get("BuildCache") or ()),
    }


def _measure_network(host: Host) -> Counter[str]:
    script = "; ".join(f"{command} | wc -l" for command in LISTINGS.values())
    counts = map(int, host.exec(["sh", "-c", script]).stdout.split())
    sample = Counter(dict(zip(LISTINGS, counts, strict=True)))
    for entry in json.loads(host.exec(["nft", "--json", "list", "ruleset"]).stdout)["nftables"]:
        ((kind, content),) = entry.items()
        if kind in ("rule", "chain", "set", "map"):
            sample[f"nftables_{kind}s"] += 1
            sample["nftables_elements"] += len(content.get("elem", ()))
    path = host.outside_path("/var/lib/dray/node/network/addresses.json")
    pool = json.loads(path.read_text()) if path.exists() else {}
    sample["task_addresses"] = len(pool.get("held", ())) + len(pool.get("reserved", ()))
    sample["quarantined_addresses"] = len(pool.get("resting", ()))
    return sample


def sample_etcd(manager: Host) -> Counter[str]:
    """Return the number and size of etcd's keys by kind; `vips` and `subnets` are among them."""
    tls = HostLayout().etcd_tls_files
    flags = (f"--cert={tls.cert}", f"--key={tls.key}", f"--cacert={tls.ca}", "--write-out=json")
    etcdctl = ["etcdctl", f"--endpoints={client_url(manager.address)}", *flags]

    def call(*arguments: str):
        return json.loads(manager.exec([*etcdctl, "--command-timeout=30s", *arguments]).stdout)

    sample: Counter[str] = Counter()
    request_leases = set()
    for item in call("get", "--prefix", "")["kvs"]:
        key = base64.b64decode(item["key"]).decode()
        words = key.removeprefix(KEY_ROOT).split("/")
        kind = ".".join(words[: 2 if words[0] == "status" else 1])
        sample[f"keys/{kind}"] += 1
        sample[f"key_bytes/{kind}"] += len(key) + len(base64.b64decode(item.get("value", "")))
        if kind == "requests":
            request_leases.add(item.get("lease", 0))
            sample["requests_without_lease"] += "lease" not in item
    sample["request_ttl_s"] = max(
        (call("lease", "timetolive", f"{lease:x}")["granted-ttl"] for lease in request_leases),
        default=0,
    )
    status = call("endpoint", "status")[0]["Status"]
    sample["database_bytes"] = status["dbSize"]
    sample["bytes_in_use"] = status["dbSizeInUse"]
    return sample


def count_cleanups(manager: Host) -> dict[str, int]:
    """Return how often the leader has logged that it freed space."""
    logs = manager.outside_path("/var/lib/dray/log").glob("scheduler*")
    text = "".join(log.read_text(errors="replace") for log in logs)
    return {
        "images_removed": text.count("unused image removed"),
        "build_cache_removals": text.count("build cache removed"),
    }
