"""Input errors that need no cluster are reported with their position and a next step."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import pytest

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode

BUSY: Final = "image: busybox, command: [sleep, inf]"
COMPOSE: Final = (
    ("an unknown key", "name: shop\nservices:\n  web: {imagine: x}\n"),
    ("no YAML", "name: shop\nservices: {web: [\n"),
    ("a service's name that is too long", f"name: shop\nservices: {{{'w' * 64}: {{{BUSY}}}}}\n"),
    (
        "a key that is not carried out",
        f"name: shop\nservices:\n  web: {{{BUSY}, external_links: [db]}}\n",
    ),
    (
        "an address of no subnet",
        f"name: shop\nservices:\n  web: {{{BUSY}, networks: {{a: {{ipv4_address: 10.1.2.3}}}}}}\n"
        "networks: {a: {}}\n",
    ),
    (
        "one port for two services",
        f"name: shop\nservices:\n  api: {{{BUSY}, ports: ['8080:80']}}\n"
        f"  web: {{{BUSY}, ports: ['8080:80']}}\n",
    ),
    ("no image", "name: shop\nservices: {web: {command: [x]}}\n"),
)
COMMANDS: Final = (
    (("up", "-f", "/nowhere/compose.yaml"), ExitCode.REFUSED),
    (("scale", "shop/web=many"), ExitCode.USAGE),
    (("scale", "shop/web=99999999999"), ExitCode.USAGE),
    (("revert", "shop/web", "99999999999999999999"), ExitCode.USAGE),
    (("diff", "shop/web", "-x"), ExitCode.USAGE),
    (("ps", "--host", "a:b:c"), ExitCode.USAGE),
    (("up", "--timeout", "soon"), ExitCode.USAGE),
    (("events", "--since", "lately"), ExitCode.USAGE),
    (("logs", "shop/web", "--tail", "some"), ExitCode.USAGE),
    (("node", "label", "n1", "=x"), ExitCode.USAGE),
    (("cp", "a", "b"), ExitCode.USAGE),
    (("exec", "shop/web"), ExitCode.USAGE),
    (("events", "--tail", "0"), ExitCode.USAGE),
    (("nonsense",), ExitCode.USAGE),
    (("up", "--no-recreate", "--force-recreate"), ExitCode.USAGE),
    (("events", "--service", "web"), ExitCode.USAGE),
    (("exec", "-it", "shop/web"), ExitCode.USAGE),
    (("run", "-it"), ExitCode.USAGE),
    (("ps", "shop"), ExitCode.USAGE),
    (("explain", "web"), ExitCode.USAGE),
    (("login", "a:b:c", "--token", "x"), ExitCode.USAGE),
    (("login", "a", "--name", "../x", "--token", "x"), ExitCode.USAGE),
    (("login", "a", "--token", " "), ExitCode.USAGE),
    (("login", "a", "--token", "SWMTKN-1-x"), ExitCode.REFUSED),
    (("token", "--manager", "--user", "eve"), ExitCode.USAGE),
    (("token", "--ttl", "soon"), ExitCode.USAGE),
    (("token",), ExitCode.REFUSED),
    (("user", "add", "eve"), ExitCode.USAGE),
    (("cluster", "ca", "replace", "--force"), ExitCode.USAGE),
    (("user", "set", "eve"), ExitCode.USAGE),
    (("context", "use", "nowhere"), ExitCode.USAGE),
    (("exec", "--index", "-1", "shop/web", "ls"), ExitCode.USAGE),
)


@pytest.mark.parametrize("text", [each[1] for each in COMPOSE], ids=[each[0] for each in COMPOSE])
def test_up_refuses_an_invalid_compose_file_with_its_line_before_connecting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, check_text
) -> None:
    """It is refused before anybody is asked, with file, line and what is wrong."""
    file = tmp_path / "compose.yaml"
    file.write_text(text)
    assert main(["up", "-f", str(file)], {}) == ExitCode.REFUSED
    shown = capsys.readouterr()
    assert shown.err.endswith("dray: nothing was changed\n"), shown.err
    check_text(shown.err.replace(f"{tmp_path}/", "").rstrip())
    assert shown.out == ""


@pytest.mark.parametrize(
    ("command", "status"), COMMANDS, ids=[" ".join(each[0]) for each in COMMANDS]
)
def test_an_invalid_command_is_refused_in_one_line(
    capsys: pytest.CaptureFixture[str],
    command: tuple[str, ...],
    status: ExitCode,
    check_text,
    tmp_path,
) -> None:
    """One line says which part is wrong; the status says whose mistake it is."""
    environment = {"XDG_CONFIG_HOME": str(tmp_path)} if command[0] == "login" else {}
    assert main(command, environment) == status
    shown = capsys.readouterr()
    assert shown.err.startswith("dray: ")
    check_text(shown.err.rstrip())
    assert shown.out == ""
