"""Leaves new machines up, to try an installation by hand."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from tests.vms.cluster import LAPTOP
from tests.vms.root_filesystem import IMAGES_FILE
from tests.vms.shared_steps import Story

# The machines reach no registry, so Docker gets the images once it is installed.
PRELOAD_IMAGES: Final = f"""mkdir -p /etc/systemd/system/docker.service.d && cd "$_"
printf '[Service]\\nExecStartPost=-docker load -qi {IMAGES_FILE}\\n' >images.conf"""


class Empty(Story):
    """Machines with sshd and a firewall, and a user's computer that reaches package registries."""

    def steps(self) -> Mapping[str, Callable[[], None]]:
        """Return all steps by name, in order."""
        return {"new": self._say_what_they_are, "laptop": self._hand_over}

    def _hand_over(self) -> None:
        self._on_each(PRELOAD_IMAGES)
        self._machines.laptop.connect()
        self._out.say(f"run commands as the user with: {LAPTOP}/run COMMAND")
