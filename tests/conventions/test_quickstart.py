"""The README's quick start can be followed, and the manual opens the ports that dray does."""

from __future__ import annotations

import re

from dray.cli.workflows.remote.core.firewall import NODE_PORTS
from tests.conventions import tree
from tests.vms.readme_steps import read_steps

STEPS = read_steps((tree.TOP / "README.md").read_text())
GUIDE = (tree.TOP / "docs/guides/install.md").read_text()


def test_the_quick_start_has_install_init_node_add_up_and_https_steps() -> None:
    """`./dev.sh machines` builds the bundle itself, and types the rest."""
    assert STEPS["bundle"].commands == ("pipx install .",)
    init, add = STEPS["cluster"].commands
    assert init.startswith("dray init ")
    assert add.startswith("dray node add ")
    assert STEPS["deploy"].commands[1:] == ("dray up",)
    assert " https://" in STEPS["https"].commands[-1]


def test_the_guide_opens_the_same_ports_as_dray() -> None:
    """For those who manage their firewalls themselves."""
    assert (
        dict(re.findall(r"ufw allow proto (\w+) from \S+ to any port (\S+)", GUIDE)) == NODE_PORTS
    )


def test_all_pages_show_the_same_install_commands() -> None:
    """The README, the tutorial and the installation guide show the same commands."""
    for page in (GUIDE, (tree.TOP / "docs/tutorial.md").read_text()):
        assert all(command in page for command in STEPS["bundle"].commands)
