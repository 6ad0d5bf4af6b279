"""Declares every published figure: its text, its benchmark, and how to read it from the result."""

from __future__ import annotations

import functools
import operator
from typing import Any, Final

from benchmarks.figures.model import Benchmark, Figure, Reader, Result


def pick(*keys: str) -> Reader:
    """Return a reader of the number under nested keys."""
    return lambda result: functools.reduce(operator.getitem, keys, result)


def get_median(summary: Result) -> float:
    """Return the median of some turns, unless it leaves out a turn that never finished."""
    if "missing" in summary:
        raise ValueError(f"{summary['missing']} turns did not finish")
    return summary["median"]


def compare_with_swarm(text: str, unit: str, row: str, *keys: str, **options: Any) -> Figure:
    """Return a figure of `cluster.everyday`: the sum of some medians in one of its rows."""

    def read(way: str, result: Result) -> float:
        medians = result["rows"][row][way]
        parts = keys if way == "encrypted" else keys[:1]  # Swarm's daemon is the engine
        return sum(get_median(medians[key]) for key in parts)

    readers = (functools.partial(read, way) for way in ("encrypted", "swarm"))
    return Figure(text, unit, *readers, **options)


def count_failed_in_updates(way: str, result: Result) -> float:
    """Return the failed requests of all turns of `cluster.everyday`; a median would hide some."""
    turns = (turn for turn in result["each"] if (turn["row"], turn["way"]) == ("update", way))
    return sum(turn["figures"]["failed"] for turn in turns)


def compute_failed_percent(way: str, result: Result) -> float:
    """Return the share of requests that failed in `cluster.plain_updates`."""
    return 100 * result["figures"][way]["failed"] / result["figures"][way]["requests"]


def compare_fleets(text: str, unit: str, read: Reader) -> Figure:
    """Return a figure of `scheduler.fleet`; `read` gets the scenarios of one size."""

    def read_size(nodes: int, result: Result) -> float:
        return read(result["runs"][f"{nodes} nodes, 5 of them real, all in gossip"]["scenarios"])

    return Figure(text, unit, *(functools.partial(read_size, nodes) for nodes in (500, 50)))


def pick_highest(key: str) -> Reader:
    """Return a reader of the highest value among a fleet's scenarios."""
    return lambda scenarios: max(figures[key] for figures in scenarios.values())


def read_visits(row: str, key: str, result: Result) -> float:
    """Return a figure of `cluster.visitor`: the median of a time, or the worst of a loss."""
    if result["error"]:
        raise ValueError(result["error"])
    summary = result["rows"][row][key]
    is_time = key in ("pause_s", "after_return_s") or key.endswith("_ms")
    return get_median(summary) if is_time else summary["worst"]


def pick_visits(row: str, key: str) -> Reader:
    """Return a reader of one figure of `cluster.visitor`."""
    return functools.partial(read_visits, row, key)


def describe_visits(row: str, event_text: str, *keys: str) -> list[Figure]:
    """Return some figures of one event of `cluster.visitor`."""
    texts = {
        "pause_s": "pause",
        "after_return_s": "pause after its return",
        "failed": "failed or refused requests",
        "lost": "lost orders",
        "lost_s": "span of the lost orders",
        "without_upload": "rows without their upload",
        "nodes_used": "nodes that the site uses afterwards",
    }
    failure_texts = {
        ("power", "pause_s"): "a replicated database's node loses power, until its site is back",
        ("power", "lost_s"): "the span of acknowledged orders that this loses",
    }
    return [
        Figure(
            f"{event_text}: {texts[key]}",
            "s" if key.endswith("_s") else "",
            pick_visits(row, key),
            failure_text=failure_texts.get((row, key), ""),
        )
        for key in keys
    ]


EVERYDAY: Final = Benchmark(
    "everyday",
    "Docker Swarm",
    "cluster.everyday --release sid --ways encrypted swarm --deploy 20 --turns 3",
    19,
    "dray and Docker Swarm take three turns on the same five hosts, of which three are managers. "
    "Both get one plain Compose file with 10 replicas, and keep their defaults: dray encrypts "
    "traffic and starts a new replica before it stops the old one, and Swarm does neither. "
    "The kernel lacks WireGuard and IP_VS, so dray uses the slower wireguard-go, and Swarm uses "
    "DNS round robin. Swarm restarts a container after its default delay of 5 s. "
    "The times of the update reflect each tool's default `update_config`, rather than its "
    "speed. dray's requests compete with the same work in less time, so on two cores their p99 "
    "latency is higher, and varies severalfold between turns.",
    (
        *(
            compare_with_swarm(text, "s", row, key, is_in_readme=True, failure_text=text)
            for text, row, key in (
                ("a worker loses power, until its replicas run elsewhere", "worker", "moved_s"),
                ("the same for the leader's host", "leader", "moved_s"),
                ("a container is killed, until it is reachable by name", "crash", "reachable_s"),
            )
        ),
        *(
            compare_with_swarm(*row, is_in_readme=True)
            for row in (
                (
                    "a rolling update of 10 replicas, until it is reported done",
                    "s",
                    "update",
                    "told_s",
                ),
                ("p99 latency of requests during that update", "ms", "update", "p99_ms"),
                (
                    *("memory of an idle manager, with its Docker Engine", "MiB", "idle"),
                    *("manager_mib", "manager_etcd_mib", "manager_engine_mib"),
                ),
            )
        ),
        Figure(
            "failed requests in all three updates, at 100 a second",
            "",
            functools.partial(count_failed_in_updates, "encrypted"),
            functools.partial(count_failed_in_updates, "swarm"),
        ),
        compare_with_swarm("a deployment, until 20 replicas run", "s", "deploy", "20_s"),
        compare_with_swarm(
            "memory of an idle worker, with its Docker Engine",
            *("MiB", "idle", "worker_mib", "worker_engine_mib"),
        ),
        compare_with_swarm(
            "CPU use of an idle manager", "% of a core", "idle", "manager_total_cpu_percent"
        ),
    ),
    baseline="Docker Swarm",
)
PAGE_TIMES: Final = Benchmark(
    "visitor_pages",
    "Page time of a plain site",
    "cluster.visitor --events update drain power --pages 1000",
    6,
    "nginx, gunicorn, Redis and PostgreSQL run with one replica each on three managers, with "
    "encryption and two copies of each volume. Compose runs the same file on one of the hosts. A "
    "page makes 25 queries. The figures are medians of interleaved requests.",
    tuple(
        Figure(
            f"a site's page after {event_text}, through {node_text}",
            "ms",
            pick_visits(f"page after {event}", key),
            pick_visits(f"page after {event}", "compose_ms"),
            is_in_readme=event == "deployment",
        )
        for key, node_text in (("project_node_ms", "its node"), ("other_node_ms", "another node"))
        for event, event_text in (
            ("deployment", "the deployment"),
            ("update", "an update"),
            ("drain", "a drain"),
            ("power", "a failover"),
        )
    ),
    baseline="Docker Compose",
)
OUTAGES: Final = Benchmark(
    "visitor_outages",
    "Outages of a plain site",
    "cluster.visitor --events compose-restart drain reboot link --repeats 5 --pages 0",
    10,
    "The node of the same site is taken away five times in each way. A visitor places five orders "
    "a second through each of the other two nodes; an order stores an upload and then a row. The "
    "pause is the longest time without an acknowledged order. Times are medians, and losses and "
    "counts are from the worst run. A reboot uses a stand-in for systemd.",
    (
        *describe_visits("compose-restart", "`docker compose restart`", "pause_s", "failed"),
        *describe_visits("drain", "drain", "pause_s", "failed", "lost"),
        *describe_visits("reboot", "reboot", "pause_s", "failed", "lost"),
        *describe_visits("link", "link lost for 20 s", "after_return_s", "lost", "nodes_used"),
    ),
    is_routine=False,
)
FAILOVERS: Final = Benchmark(
    "visitor_failovers",
    "Failover of a database",
    "cluster.visitor --events power power-no-delay --repeats 3 --pages 0",
    7,
    "The node of the same site loses power three times with each setting. The pause lasts until "
    "the whole site takes orders again. The lab's power cut keeps the page cache, so it does not "
    "test `fsync`.",
    tuple(
        figure
        for row, text in (("power", "by default"), ("power-no-delay", "with a failover delay of 0"))
        for figure in describe_visits(row, text, "pause_s", "lost_s", "without_upload")
    ),
    is_routine=False,
)
ONE_NAME_TARGETS: Final = {
    "port": "published port on a floating address",
    "route": "route on a floating address",
    "ipv6": "published port on a floating IPv6 address",
    "dns": "DNS records with a TTL of 5 s",
}
ONE_NAME: Final = Benchmark(
    "one_name",
    "One name while nodes fail",
    "cluster.one_name",
    8,
    "Two replicas run on three managers. A client opens 20 connections a second to each target, "
    "and never retries. Each host loses power once while it has the floating addresses, and also "
    "that of a keepalived with default settings. An interruption lasts from the first to the last "
    "request that fails or takes a second. All figures are the worst of their runs. A reboot uses "
    "a stand-in for systemd.",
    (
        *(
            Figure(
                f"power cut, {text}: interruption",
                "s",
                pick_visits("power", f"{target}_disturbed_s"),
                None if target == "dns" else pick_visits("power", "keepalived_disturbed_s"),
            )
            for target, text in ONE_NAME_TARGETS.items()
        ),
        *(
            Figure(
                f"`dray cluster reboot`, {text}: failed requests",
                "",
                pick_visits("reboot", f"{target}_failed"),
            )
            for target, text in ONE_NAME_TARGETS.items()
        ),
        Figure("holders after a partition", "", pick_visits("partition", "holders_after")),
        Figure("longest outage in a partition", "s", pick_visits("partition", "port_down_s")),
    ),
    baseline="keepalived",
    is_routine=False,
)
PLAIN_UPDATES: Final = Benchmark(
    "plain_updates",
    "Updates without a health check",
    "cluster.plain_updates --ways dray compose --rounds 2 --peer-rounds 2",
    4,
    "Django, Node.js, a slowly starting JVM and PHP-FPM behind nginx each run with one replica and "
    "with three, and are updated twice. Clients call each service name, published port and route "
    "twice a second, with a timeout of 30 s. dray has two nodes, and routes from `x-ports`. "
    "Compose has one host, no routes, and no published port for three replicas, so it gets fewer "
    "requests. On starved hosts dray's requests can time out too, since gunicorn listens before it "
    "loads its application.",
    (
        Figure(
            "failed requests in 16 updates of Django, Node.js, Java and PHP",
            "",
            pick("figures", "dray", "failed"),
            pick("figures", "compose", "failed"),
            is_in_readme=True,
        ),
        Figure(
            "the share of all requests that failed",
            "%",
            functools.partial(compute_failed_percent, "dray"),
            functools.partial(compute_failed_percent, "compose"),
        ),
        Figure(
            "the slowest successful request",
            "s",
            pick("figures", "dray", "slowest_s"),
            pick("figures", "compose", "slowest_s"),
        ),
    ),
    baseline="Docker Compose",
)
DAILY_COMMANDS: Final = Benchmark(
    "daily_commands",
    "The commands of every day",
    "client.daily_commands",
    9,
    "An installed wheel drives a site of four services on three managers, in turns with Compose on "
    "one of the hosts. Times are medians. A command that changes containers is timed until it has "
    "exited and the site serves. dray's updates and its `restart` start a new container first, and "
    "watch it for 5 s.",
    tuple(
        Figure(
            text,
            "s",
            pick("rows", row, "dray_s"),
            pick("rows", row, "compose_s"),
            is_in_readme=row in ("ps", "unchanged up", "up with a new variable"),
        )
        for row, text in (
            ("ps", "`ps`"),
            ("logs web", "`logs web`"),
            ("exec web true", "`exec web true`"),
            ("run --rm web true", "`run --rm web true`"),
            ("first up", "the first `up`"),
            ("unchanged up", "`up` without a change"),
            ("up with a new variable", "`up` with a new variable"),
            ("restart", "`restart` of all services"),
            ("restart --in-place web", "`restart --in-place web`"),
            ("stop and start", "`stop`, then `start`"),
        )
    ),
    baseline="Docker Compose",
)
IDLE_MANAGER: Final = Benchmark(
    "idle_manager",
    "An idle manager",
    "cluster.idle_manager",
    6,
    "Two clusters of three managers run side by side for three minutes, each with seven containers "
    "and without encryption. The figures count dray's processes and etcd, but not Docker.",
    tuple(
        Figure(text, unit, pick("current", key), pick("baseline", key))
        for text, unit, key in (
            ("memory", "MiB", "memory_mib"),
            ("CPU use", "% of a core", "cpu_percent"),
        )
    ),
    baseline="commit 85678aa7",
    subject="dray",
    is_routine=False,
)
PROTECTION_COST: Final = Benchmark(
    "protection_cost",
    "The cost of replication",
    "cluster.protection_cost",
    9,
    "Three managers run real containers, before and after `dray cluster protect`, with the "
    "default interval. The site takes one order a second, which is a row and a small file. Each of "
    "the 20 quiet projects flushes one line a second. Bytes and the machine's CPU use are the sum "
    "of all three hosts. pgbench takes three turns in the site's database and in the same file "
    "under Compose. btrfs flushes the disk twice for each commit.",
    (
        *(
            Figure(
                text,
                "/s",
                pick("commits", f"{clients}_clients", "dray"),
                pick("commits", f"{clients}_clients", "compose"),
                is_higher_better=True,
                is_in_readme=clients == 1,
            )
            for clients, text in (
                (1, "PostgreSQL's commits on a replicated volume, with one client"),
                (8, "PostgreSQL's commits with eight clients"),
            )
        ),
        *(
            Figure(
                text,
                unit,
                pick(part, "protected", key),
                pick(part, "plain", key),
                is_in_readme=(part, key) == ("site", "gb_per_day"),
            )
            for part, key, unit, text in (
                (
                    "site",
                    "gb_per_day",
                    "GB",
                    "a day's disk writes of a replicated site with one order a second",
                ),
                (
                    "site",
                    "two_daemons_cpu_percent",
                    "% of a core",
                    "the CPU use of its two node daemons",
                ),
                ("quiet", "gb_per_day", "GB", "a day's disk writes of 20 quiet projects"),
                ("quiet", "cpu_percent", "% of a core", "the machine's CPU use with them"),
            )
        ),
    ),
    baseline="a plain volume",
)
ENCRYPTION: Final = Benchmark(
    "encryption",
    "Encryption",
    "node.encryption --repeats 3 --requests 0",
    2,
    "Two containers on different nodes talk through wireguard-go, the fallback for kernels without "
    "WireGuard. Kernel WireGuard has not been measured on real processors.",
    tuple(
        Figure(
            text,
            unit,
            pick("speed", "beside_plain", key, "encrypted"),
            pick("speed", "beside_plain", key, "plain"),
            is_higher_better=key == "gbit_per_s",
        )
        for text, unit, key in (
            ("throughput", "Gbit/s", "gbit_per_s"),
            ("round trip", "µs", "round_trip_us"),
        )
    ),
    baseline="unencrypted",
)
DNS: Final = Benchmark(
    "dns",
    "DNS",
    "node.dns --seconds 3 --repeats 3 --without-docker",
    2,
    "Both servers hold 1,000 services of 10 endpoints, and dray's change 50 times a second. "
    "The rates differ severalfold between machines and runs, so rely on the ratio.",
    tuple(
        Figure(
            text,
            unit,
            pick("figures", "dray", key),
            pick("figures", "dnsmasq", key),
            is_higher_better=key == "queries_per_s",
        )
        for text, unit, key in (
            ("queries answered", "/s", "queries_per_s"),
            ("p99 latency at 1,000 queries a second", "µs", "p99_us"),
        )
    ),
    baseline="dnsmasq",
)
FLEET: Final = Benchmark(
    "fleet",
    "Fleet",
    "scheduler.fleet --nodes 50,500 --real 5 --gossip --only rest,leader",
    5,
    "Each size runs once, with 40 tasks per node, through a deployment and a leader change. Three "
    "managers and five nodes are real; the other nodes and all containers are "
    "[simulated](../../docs/reference/requirements.md#what-was-real-and-what-was-simulated). "
    "CPU times vary by a factor of two between runs. One service has 2,000 replicas and the others "
    "have 20, so a node among 50 runs one service, and a node among 500 many.",
    (
        compare_fleets("the leader's memory, at most", "MiB", pick_highest("leader_mib")),
        compare_fleets("etcd's memory, at most", "MiB", pick_highest("etcd_mib")),
        compare_fleets(
            "a node's memory without Docker, at most", "MiB", pick_highest("real_node_mib")
        ),
        compare_fleets(
            "the leader's CPU use at rest",
            "% of a core",
            lambda run: 100 * run["rest"]["leader_cpu_s"] / run["rest"]["wall_s"],
        ),
        compare_fleets(
            "the leader's CPU time to deploy all tasks", "s", pick("deploy", "leader_cpu_s")
        ),
        compare_fleets("a new leader's CPU time to take over", "s", pick("leader", "leader_cpu_s")),
    ),
    baseline="50 nodes",
    subject="500 nodes",
)
BENCHMARKS: Final = (
    *(PAGE_TIMES, DAILY_COMMANDS, PLAIN_UPDATES, OUTAGES, FAILOVERS, EVERYDAY, PROTECTION_COST),
    *(IDLE_MANAGER, ENCRYPTION, DNS, ONE_NAME, FLEET),
)
