"""Attributes of nodes have Swarm's names, in any letter case."""

from __future__ import annotations

import pytest

from dray.cluster.node_attributes import architecture_of, attribute_name, is_within, subnet_of


@pytest.mark.parametrize(
    ("key", "name"),
    [
        ("node.role", "node.role"),
        ("Node.Platform.OS", "node.platform.os"),
        ("NODE.LABELS.Zone", "node.labels.Zone"),
        ("engine.Labels.a.B", "engine.labels.a.B"),
        ("node.labels.", ""),
        ("node.labels", ""),
        ("engine.role", ""),
        ("zone", ""),
        ("", ""),
    ],
)
def test_attribute_names_ignore_case_except_label_keys(key: str, name: str) -> None:
    """Only a label's own name keeps its letters."""
    assert attribute_name(key) == name


def test_kernel_architecture_names_map_to_platform_names() -> None:
    """That of the kernel, and that of image platforms."""
    assert [architecture_of(each) for each in ("x86_64", "AARCH64", "arm64", "s390x")] == [
        *("amd64", "arm64", "arm64", "s390x")
    ]


def test_addresses_match_subnets_of_their_own_family() -> None:
    """One address is a subnet of itself; those of IPv4 and IPv6 never meet."""
    found = [subnet_of(each) for each in ("10.0.0.1", "10.0.0.9/24", "2001:db8::/32", "10.0.0", "")]
    assert list(map(str, found)) == ["10.0.0.1/32", "10.0.0.0/24", "2001:db8::/32", "None", "None"]
    assert [each and is_within("10.0.0.1", each) for each in found[:3]] == [True, True, False]
    assert found[0] is not None
    assert not is_within("", found[0])
