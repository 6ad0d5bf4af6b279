"""Every key is supported, ignored or refused."""

from __future__ import annotations

from collections import Counter
from typing import Any, Final

import pytest

from dray.compose.schema.keys import key_paths
from dray.compose.schema.support import KEY_SUPPORT_TABLE, VALUE_SUPPORT_TABLE, find_key_support
from dray.compose.schema.value_types import SupportStatus
from dray.compose.types import KeyPath
from tests.support.compose_configs import a_config, project_of

# Rows beyond the keys of files: names that people choose, items of lists, and what only the
# official tool's own output has.
_CANONICAL_ONLY: Final = (".Path", ".Rate", ".Weight", "networks.default", "secrets.*.content")


def test_the_support_table_lists_each_compose_key_exactly_once() -> None:
    """The table of keys and the table of treatments hold the same keys, each once."""
    keys = {path for path, _ in key_paths()}
    rows = [row.path for row in KEY_SUPPORT_TABLE if ".x-" not in f".{row.path}"]
    assert [path for path, count in Counter(rows).items() if count > 1] == []
    assert len(keys) > 280
    assert keys - set(rows) == set()
    beyond = {row for row in set(rows) - keys if not row.endswith((*_CANONICAL_ONLY, "*", "[]"))}
    assert beyond == set()


def test_unsupported_keys_have_a_reason_and_refused_keys_a_hint() -> None:
    """Keys that are not supported give a reason, and refused ones what to do."""
    for row in [*KEY_SUPPORT_TABLE, *(each.support for each in VALUE_SUPPORT_TABLE)]:
        assert row.reason or row.status is SupportStatus.SUPPORTED, row.path
        assert bool(row.alternative) == (row.status is SupportStatus.UNSUPPORTED), row.path


def test_support_lookup_returns_the_exact_row_for_every_key_path() -> None:
    """A key of a file is treated as its row says, not as one above it."""
    for path, _ in key_paths():
        steps: KeyPath = tuple(
            0 if step == "[]" else "mine" if step == "*" else step
            for step in path.replace("[]", ".[]").split(".")
        )
        row = find_key_support(steps)
        assert row is not None, path
        assert row.path == path


@pytest.mark.parametrize(
    "service",
    [
        {},
        {"networks": {"default": None}},
        {"volumes": [{"type": "tmpfs", "target": "/a", "tmpfs": {"size": "1"}}]},
        {"volumes": [{"type": "image", "source": "a", "target": "/a", "image": {"subpath": "b"}}]},
        {"tmpfs": ["/run"]},
        {"network_mode": "host"},
        {"deploy": {"mode": "replicated", "replicas": 3, "update_config": {}, "placement": {}}},
        {"deploy": {"placement": {"constraints": ["node.role == worker"]}}},
        {"healthcheck": {"test": ["CMD", "x"], "interval": "3s"}},
        {"isolation": "default", "use_api_socket": False},
        {"x-dray": {"singleton": False, "priority": 0, "volume_loss": "wait", "policy": "spread"}},
        {"x-dray": {"disk": "1g", "tolerations": ["batch"]}},
    ],
)
def test_supported_keys_and_no_op_values_are_accepted(service: dict[str, Any]) -> None:
    """Supported keys, and values that ask for nothing, are not refused."""
    top = {"default": {"name": "shop_default", "ipam": {}}}
    result = project_of(a_config(service, networks=top))
    assert (result.unsupported_keys, result.deploy_errors, result.load_errors) == ((), (), ())


@pytest.mark.parametrize(
    ("service", "path"),
    [
        ({"pre_start": [{"per_replica": True}]}, "services.web.pre_start[0].per_replica"),
        (
            {"volumes": [{"type": "npipe", "source": "a", "target": "/b"}]},
            "services.web.volumes[0]",
        ),
        ({"ipc": "container:db"}, "services.web.ipc"),
        ({"colour": "red"}, "services.web.colour"),
    ],
    ids=str,
)
def test_a_refusal_names_key_reason_and_remedy(
    service: dict[str, Any], path: str, check_text
) -> None:
    """A refusal names the key, the reason and what to do."""
    [refusal] = project_of(a_config(service)).unsupported_keys
    assert refusal.path == path
    check_text(refusal)


def test_keys_without_effect_are_listed_with_their_reason(check_text) -> None:
    """They are accepted, and said to have no effect; other tools' extensions are not listed."""
    config = a_config(
        {"attach": False, "cpu_count": 2, "develop": {"watch": []}, "x-mine": 1},
        version="3",
    )
    result = project_of(config)
    assert result.unsupported_keys == ()
    web = ("attach", "cpu_count", "develop")
    assert [each.path for each in result.ignored_keys] == [
        *(f"services.web.{key}" for key in web),
        "version",
    ]
    check_text(result.ignored_keys)


def test_a_key_ignored_in_several_places_is_reported_once(check_text) -> None:
    """One line has its first place and the others, or how many they are."""
    networks = {f"n{number}": {"attachable": True} for number in range(6)}
    few = {"a": {"enable_ipv4": False}, "b": {"enable_ipv4": False}}
    result = project_of(a_config({}, networks={**networks, **few}))
    assert [each.path for each in result.ignored_keys] == [
        "networks.a.enable_ipv4",
        "networks.n0.attachable",
    ]
    check_text(result.ignored_keys)


@pytest.mark.parametrize(
    "options",
    [
        {"com.docker.network.bridge.enable_icc": "false"},
        {"com.docker.network.bridge.enable_ip_masquerade": "0"},
        {"com.docker.network.bridge.gateway_mode_ipv4": "isolated"},
        {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"},
    ],
    ids=str,
)
def test_an_unsupported_network_security_option_is_refused(
    options: dict[str, Any], check_text
) -> None:
    """An option of a network that protects is refused, with what to write."""
    config = a_config({}, networks={"a": {"driver_opts": {"mtu": "1400", **options}}})
    [refusal] = project_of(config).unsupported_keys
    assert refusal.path == f"networks.a.driver_opts.{next(iter(options))}"
    check_text(refusal)


@pytest.mark.parametrize("value", ["", "true", "false", None])
def test_the_encrypted_network_option_is_kept_in_the_spec_with_any_value(value) -> None:
    """Any value turns it on; only the other options have no effect."""
    result = project_of(a_config({}, networks={"a": {"driver_opts": {"encrypted": value, "b": 1}}}))
    assert not result.unsupported_keys
    assert [each.path for each in result.ignored_keys] == ["networks.a.driver_opts.b"]
    assert "encrypted" in dict(result.project.networks[0].driver_opts)


def test_allow_ignored_drops_and_reports_each_network_security_option() -> None:
    """Also with --allow-ignored, which goes without them."""
    options = {"encrypted": "", "com.docker.network.bridge.enable_icc": "false"}
    config = a_config({}, networks={"a": {"driver_opts": options}})
    paths = [f"networks.a.driver_opts.{key}" for key in sorted(options)]
    assert [each.path for each in project_of(config).unsupported_keys] == paths[:1]
    result = project_of(config, allow_ignored=True)
    assert [each.path for each in result.ignored_keys] == paths
    assert result.project.networks[0].driver_opts == ()


def test_non_security_network_driver_opts_are_reported_as_ignored() -> None:
    """They are told, and keep nobody from running."""
    options = {
        "com.docker.network.driver.mtu": "1400",
        "com.docker.network.bridge.enable_icc": "1",
        "com.docker.network.bridge.host_binding_ipv4": "0.0.0.0",  # noqa: S104
    }
    config = a_config({}, networks={"a": {"driver_opts": options}})
    result = project_of(config)
    assert result.unsupported_keys == ()
    assert [each.path for each in result.ignored_keys] == ["networks.a.driver_opts"]


def test_allow_ignored_drops_refused_keys() -> None:
    """The project is made as if the file did not have them, and they are listed as ignored."""
    config = a_config(
        {
            "ipc": "container:db",
            "volumes": [
                {"type": "npipe", "source": "a", "target": "/a"},
                {"type": "tmpfs", "target": "/t"},
            ],
        }
    )
    result = project_of(config, allow_ignored=True)
    assert (result.unsupported_keys, result.deploy_errors) == ((), ())
    assert [each.path for each in result.ignored_keys] == [
        "services.web.ipc",
        "services.web.volumes[0]",
    ]
    assert str(result.ignored_keys[1]) == (
        "services.web.volumes[0]: is ignored: it is for Windows containers"
    )
    [service] = result.project.services
    assert [mount.target for mount in service.task.container.mounts] == ["/t"]


def test_allow_ignored_still_refuses_a_provider_service() -> None:
    """A service without its provider would be no service: --allow-ignored does not help."""
    config = a_config({"image": None, "provider": {"type": "awesomecloud"}})
    result = project_of(config, allow_ignored=True)
    assert [each.path for each in result.deploy_errors] == ["services.web.provider"]
