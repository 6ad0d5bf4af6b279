"""The control groups of a process say which containers it is in."""

from __future__ import annotations

import pytest

from dray.docker_api.node_sockets import parse_cgroup_container_ids

OUTER, INNER = "a" * 64, "b" * 64


@pytest.mark.parametrize(
    ("groups", "found"),
    [
        ("0::/init.scope\n", []),
        (f"0::/system.slice/docker-{OUTER}.scope\n", [OUTER]),
        (f"12:pids:/docker/{OUTER}\n11:memory:/docker/{OUTER}\n0::/\n", [OUTER]),
        (f"0::/docker/{OUTER}/docker/{INNER}\n", [INNER, OUTER]),
        (f"0::/machine.slice/libpod-{OUTER}.scope/container\n", [OUTER]),
    ],
    ids=["none", "systemd", "v1", "nested", "podman"],
)
def test_container_ids_are_parsed_from_cgroups_innermost_first(
    groups: str, found: list[str]
) -> None:
    """The innermost comes first, each once."""
    assert parse_cgroup_container_ids(groups) == found
