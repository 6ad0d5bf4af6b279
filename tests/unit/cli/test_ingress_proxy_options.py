"""`dray ingress enable` validates the proxy flags, and sends only those that are given."""

from __future__ import annotations

import argparse

import pytest

from dray.cli.commands.ingress import add_arguments
from dray.cli.workflows.ingress.proxy_options import (
    choose_default_image,
    parse_ingress_flags,
)
from dray.cluster.ingress import (
    FALLBACK_IMAGE,
    IMAGE,
    Acme,
    ProxyOptions,
    proxy_options_of,
    proxy_project,
)
from dray.errors import UsageError
from dray.model import NodeCondition
from dray.views import ImageInfo, ListNodesResponse, Node
from tests.support.builders import a_node

OPTIONS = ProxyOptions(("10.0.0.0/8", "2001:db8::/32"), ("192.0.2.7/32",), ("api_key",))


def parse(*words: str) -> dict[str, object]:
    """Parse the flags of `dray ingress enable`."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    return parse_ingress_flags(parser.parse_args(["enable", *words]))


def test_proxy_option_lists_are_normalized() -> None:
    """Lists may be separated by commas or lines, and flags repeated."""
    changes = parse(
        *("--trusted-proxies", "2001:DB8::/32,10.0.0.0/8\n10.0.0.0/255.0.0.0"),
        *("--proxy-protocol", "192.0.2.7", "--proxy-protocol", "192.0.2.7/32"),
        *("--keep-headers", "API_Key"),
    )
    assert ProxyOptions(**changes) == OPTIONS


@pytest.mark.parametrize(
    ("flag", "value", "reason"),
    [
        ("--trusted-proxies", "lb.test", "not an IP address"),
        ("--trusted-proxies", "10.0.0.5/24", "not an IP address"),
        ("--trusted-proxies", "fe80::1%eth0", "not an IP address"),
        ("--trusted-proxies", "0.0.0.0/0", "every client"),
        ("--proxy-protocol", "::/0", "every client"),
        ("--proxy-protocol", "", "is empty"),
        ("--proxy-protocol", "10.0.0.1," * 257, "the limit is 256"),
        ("--keep-headers", "api-key", "not a header name"),
        ("--keep-headers", "x_*", "not a header name"),
        ("--keep-headers", "X_Forwarded_For", "could forge"),
        ("--keep-headers", "X_Real_IP", "could forge"),
    ],
    ids=lambda text: text[:20],
)
def test_invalid_proxy_option_values_are_usage_errors_with_the_reason(
    flag: str, value: str, reason: str
) -> None:
    """Caddy would reject all routes with them, or clients could forge their address."""
    with pytest.raises(UsageError, match=reason):
        parse(flag, value)


def test_only_the_given_flags_are_changes_and_none_clears() -> None:
    """The scheduler keeps everything else."""
    assert parse() == {}
    assert parse("--no-access-log", "--nodes", "all", "--email", "none") == {
        "has_access_log": False,
        "needs_node_label": False,
        "email": "",
    }
    assert parse("--acme-eab-key-id", "none") == {"acme_eab_key_id": "", "acme_eab_key": ""}
    assert parse("--proxy-protocol", "none") == {"proxy_protocol_from": ()}


def test_proxy_options_are_stored_in_the_project_without_changing_the_service() -> None:
    """So changing them restarts no proxy."""
    plain = proxy_project(IMAGE, Acme(), is_everywhere=True)
    project = proxy_project(IMAGE, Acme(), is_everywhere=True, options=OPTIONS)
    assert (proxy_options_of(plain), proxy_options_of(project)) == (ProxyOptions(), OPTIONS)
    assert project.services == plain.services


def test_the_help_names_the_default_image(capsys: pytest.CaptureFixture[str]) -> None:
    """The help has a copy of the name, to avoid an import at start."""
    with pytest.raises(SystemExit):
        parse("--help")
    assert IMAGE in capsys.readouterr().out


@pytest.mark.parametrize(
    ("local", "registry", "expected"),
    [
        ((), (IMAGE, FALLBACK_IMAGE), IMAGE),
        ((), (FALLBACK_IMAGE,), FALLBACK_IMAGE),
        ((IMAGE,), (FALLBACK_IMAGE,), IMAGE),
        ((), (), IMAGE),
    ],
)
async def test_the_default_image_falls_back_to_the_minor_tag_only_if_unavailable(
    local, registry, expected
):
    """Only if that helps, and with a note."""

    class Cluster:
        async def list_nodes(self):
            return ListNodesResponse(nodes=(Node(a_node(), NodeCondition.READY),))

        async def inspect_images(self, node, query, *, project):
            exists = query.images[0].reference in (registry if query.in_registry else local)
            yield ImageInfo(digests=("sha256:1",) if exists else ())

    notes = []
    assert await choose_default_image(Cluster(), notes.append) == expected
    assert bool(notes) == (expected != IMAGE)
