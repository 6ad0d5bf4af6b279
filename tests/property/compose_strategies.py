"""Hypothesis strategies for Compose files."""

from __future__ import annotations

from typing import Any, Final

from hypothesis import strategies as st

TEXT: Final = st.text("abcz09._-", min_size=1, max_size=8)
_MAP: Final = st.dictionaries(TEXT, TEXT, max_size=3)
_LIST: Final = st.lists(TEXT, max_size=3)
_DURATION: Final = st.sampled_from(["0s", "10s", "1m30s", "250ms"])
_SIZE: Final = st.integers(0, 2**40).map(str)
SERVICE: Final[dict[str, st.SearchStrategy[Any]]] = {
    "command": st.none() | _LIST,
    "environment": st.dictionaries(TEXT, st.none() | TEXT, max_size=3),
    "labels": _MAP,
    "user": TEXT,
    "privileged": st.booleans(),
    "cap_add": _LIST,
    "restart": st.sampled_from(["no", "always", "on-failure:3", "unless-stopped"]),
    "mem_limit": _SIZE,
    "cpus": st.sampled_from([0.25, 1, "1.5"]),
    "stop_grace_period": _DURATION,
    "container_name": TEXT,
    "expose": _LIST,
    "init": st.booleans(),
    "tmpfs": st.lists(TEXT.map("/{}".format), max_size=2),
    "healthcheck": st.fixed_dictionaries(
        {"test": _LIST.map(lambda rest: ["CMD", *rest])},
        optional={"interval": _DURATION, "retries": st.integers(0, 9)},
    ),
    "ports": st.lists(
        st.fixed_dictionaries(
            {"target": st.integers(1, 65_535), "mode": st.sampled_from(["ingress", "host"])},
            optional={"published": st.integers(1, 65_535).map(str), "host_ip": TEXT},
        ),
        max_size=3,
    ),
    "volumes": st.lists(
        st.fixed_dictionaries(
            {
                "type": st.sampled_from(["volume", "bind", "tmpfs", "image", "npipe", "cluster"]),
                "target": TEXT.map("/{}".format),
            },
            optional={"source": TEXT, "read_only": st.booleans(), "bind": st.just({})},
        ),
        max_size=3,
    ),
    "networks": st.dictionaries(
        st.sampled_from(["default", "back"]), st.none() | st.just({"aliases": ["a"]}), max_size=2
    ),
    "deploy": st.fixed_dictionaries(
        {},
        optional={
            "mode": st.sampled_from(["replicated", "global", "replicated-job", "global-job"]),
            "replicas": st.integers(0, 5),
            "labels": _MAP,
            "update_config": st.fixed_dictionaries({}, optional={"delay": _DURATION}),
            "placement": st.fixed_dictionaries(
                {}, optional={"constraints": st.just(["node.role == worker"])}
            ),
        },
    ),
    "x-dray": st.fixed_dictionaries(
        {},
        optional={
            "priority": st.integers(-2000, 2000),
            "singleton": st.booleans(),
            "disk": _SIZE,
            "affinity": _LIST,
            "policy": st.sampled_from(["binpack", "spread", "pack"]),
        },
    ),
}
SERVICES: Final = st.fixed_dictionaries({}, optional=SERVICE)
TOP: Final = st.fixed_dictionaries(
    {},
    optional={
        "volumes": st.dictionaries(TEXT, st.just({"driver": "local"}), max_size=2),
        "configs": st.dictionaries(TEXT, st.just({"file": "/a"}), max_size=2),
    },
)
