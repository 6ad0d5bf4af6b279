"""Commands write the daemons' settings, and keep those that users have added."""

import tomllib

import pytest

from dray.errors import FailedPrecondition
from dray.host.layout import HostLayout
from dray.host.settings_files import remove_overriding_env_vars, write_daemon_settings


@pytest.fixture
def layout(tmp_path):
    """Return a machine without settings."""
    found = HostLayout(tmp_path)
    found.settings_directory.mkdir(parents=True)
    return found


def test_rewriting_settings_keeps_user_added_keys_but_drops_insecure(layout):
    """Plain text and a login do not: they belong to an etcd of one's own."""
    layout.node_settings_file.write_text(
        'name = "n1"\ninsecure = true\nreserve_memory = "1g"\n[labels]\ndisk = "ssd"\n'
    )
    assert write_daemon_settings(
        layout, "node", "secure", {"name": "n1", "scheduler": ["a:1", "b:2"]}
    )
    assert tomllib.loads(layout.node_settings_file.read_text()) == {
        "name": "n1",
        "scheduler": ["a:1", "b:2"],
        "reserve_memory": "1g",
        "labels": ["disk=ssd"],
    }
    assert not write_daemon_settings(
        layout, "node", "secure", {"name": "n1", "scheduler": ["a:1", "b:2"]}
    )


def test_writing_a_daemons_first_settings_requests_no_restart(layout):
    """There is nothing that it could run with already."""
    assert not write_daemon_settings(layout, "scheduler", "init", {"listen": "0.0.0.0:7400"})


def test_a_settings_file_with_invalid_toml_is_refused_and_not_overwritten(layout):
    """Somebody may still need what is in it."""
    layout.node_settings_file.write_text("name = n1")
    with pytest.raises(FailedPrecondition, match="TOML"):
        write_daemon_settings(layout, "node", "join", {})
    assert layout.node_settings_file.read_text() == "name = n1"


def test_variables_that_would_override_the_file_are_removed(layout):
    """The others stay, with their comments; a file of which nothing is left goes."""
    file = layout.settings_directory / "node.env"
    assert not remove_overriding_env_vars(layout, "node", ["name"])
    file.write_text("# mine\nDRAY_NODE_NAME=n1\nDRAY_NODE_INSECURE=true\nDRAY_NODE_LABELS=a=b\n")
    assert remove_overriding_env_vars(layout, "node", ["name"])
    assert file.read_text() == "# mine\nDRAY_NODE_LABELS=a=b\n"
    file.write_text("DRAY_NODE_NAME=n1\n")
    assert remove_overriding_env_vars(layout, "node", ["name"])
    assert not file.exists()
