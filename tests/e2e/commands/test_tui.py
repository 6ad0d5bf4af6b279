"""The TUI leads to a failing task, opens its shell, and reverts its service."""

from __future__ import annotations

import pytest

from tests.e2e.cluster import DRAY, Cluster
from tests.support.tui.tmux import pane_with

COMPOSE = """
name: seen
services:
  web:
    image: dray-test/busybox:1
    command: [sh, -c, "{command}; exec sleep 1000"]
    stop_grace_period: 1s
    deploy: {{update_config: {{failure_action: pause}}}}
    restart: "no"
    healthcheck: {{test: [CMD, test, -e, /tmp/well], interval: 1s, timeout: 5s, retries: 1}}
"""


def _is_task_selected(text: str) -> bool:
    """Its details stand below the list, or beside it in a wide terminal."""
    return "── seen/web.1 ──" in text or "│ seen/web.1" in text


@pytest.mark.parametrize("size", [(80, 24), (200, 50)], ids="{0[0]}x{0[1]}".format)
def test_keys_open_a_failing_tasks_shell_and_revert_its_service(
    cluster: Cluster, size: tuple[int, int]
) -> None:
    """All of it in one pane of tmux, with keys alone."""
    cluster.up(COMPOSE.format(command="touch /tmp/well"))
    cluster.up(COMPOSE.format(command="echo broken"), "--detach")
    cluster.wait(
        lambda: cluster.tasks("seen", "web")[0]["health"] == "unhealthy", "the update fails"
    )
    with pane_with(cluster.lab.hosts[0], [*DRAY, "ui"], size, cluster.access) as screen:
        screen.wait(lambda text: "seen" in text and "unhealthy" in text, "the project is listed")
        screen.type("\r\r")
        screen.wait(_is_task_selected, "its task is selected")
        screen.type("s")
        screen.wait(lambda text: "A shell in seen/web.1" in text and "#" in text, "its prompt")
        screen.type("cat /proc/1/cmdline | tr '\\0' ' '\r")
        screen.wait(lambda text: "sleep 1000" in text, "the shell answers")
        screen.type("exit\r")
        screen.wait(_is_task_selected, "the screen is back")
        screen.type("u")
        screen.wait(lambda text: "graphs of seen/web" in text and " to now" in text, "its hour")
        screen.type("\x1b")
        screen.wait(_is_task_selected, "the list is back")
        screen.type("!ps seen/web\r")
        screen.wait(lambda text: "Press Enter to return" in text, "a command runs in the terminal")
        screen.type("\r")
        screen.wait(_is_task_selected, "the screen is back again")
        screen.type("h")
        screen.wait(lambda text: "2 revisions" in text, "the history is listed")
        screen.type("jV")
        screen.wait(lambda text: "Revert seen/web to revision 1" in text, "it asks")
        screen.type("y")
        screen.wait(lambda text: "has the content of 1" in text, "it is reverted")
        screen.type("q")
        screen.wait(lambda text: "exit status 0" in text, "it ends well")
    cluster.wait(
        lambda: [each["health"] for each in cluster.tasks("seen", "web")] == ["healthy"],
        "the older revision runs",
    )
