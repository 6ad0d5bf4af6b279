"""`DRAY_DEPLOY_KEY` selects the cluster, and a doubtful key or rule is refused."""

from __future__ import annotations

import pytest

from dray.access.authority import generate_private_key
from dray.access.deploy_key import DeployCredential
from dray.access.token import Token
from dray.addresses import parse_host_ports
from dray.cli.app import main
from dray.cli.base.settings import CliSettings

HOSTS = parse_host_ports("192.0.2.1:7400,[2001:db8::1]:7400,dray.test:443")
KEY = DeployCredential(Token.new(generate_private_key().public_key()), HOSTS)


def test_dray_host_overrides_the_keys_addresses_and_the_context_flag_the_whole_key(tmp_path):
    """`DRAY_HOST` replaces only its addresses, and `--context` all of it."""
    environment = {"HOME": str(tmp_path), "DRAY_DEPLOY_KEY": f" {KEY.text}\r\n"}
    assert CliSettings.load({}, environment).hosts == HOSTS
    assert CliSettings.load({}, environment | {"DRAY_HOST": ""}).hosts == HOSTS  # as in the action
    moved = CliSettings.load({}, environment | {"DRAY_HOST": "dray.test:443"})
    assert (moved.hosts, moved.key_login.credential) == (HOSTS[2:], KEY)
    assert CliSettings.load({"context": "other"}, environment).key_login is None
    assert "both" in str(CliSettings.load({}, environment | {"DRAY_CONTEXT": "other"}).problem)


def test_a_damaged_key_is_refused_without_being_printed(tmp_path):
    """That includes every truncation, and a join token."""
    truncated = (KEY.text[:length] for length in range(1, len(KEY.text)))
    for text in (*truncated, KEY.token.text, KEY.text + "ü", KEY.text.replace("KEY", "OIDC", 1)):
        problem = CliSettings.load({}, {"HOME": str(tmp_path), "DRAY_DEPLOY_KEY": text}).problem
        assert str(problem).startswith("DRAY_DEPLOY_KEY: ")
        assert KEY.text[11:30] not in str(problem)


@pytest.mark.parametrize("flags", ["--branch=main", "--github=", "--github=a/b --environment="])
def test_invalid_restriction_flags_are_a_usage_error(flags, tmp_path):
    """Otherwise an admin would publish a key that works for more jobs than intended."""
    assert main(["deploy-key", "add", "ci", *flags.split()], {"HOME": str(tmp_path)}) == 2
