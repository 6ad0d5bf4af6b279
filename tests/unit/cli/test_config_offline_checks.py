"""`dray config -q` refuses what `dray up` refuses without asking a cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from dray.cli.app import main
from dray.cli.base.exit_status import ExitCode


@pytest.mark.parametrize(
    ("service", "rest", "cause"),
    [
        (f"environment: {{A: {'x' * 300_000}}}", "", "the limit is 262144"),
        ("scale: 100001", "", "is not a number of replicas (write 0 to 100000)"),
        ("configs: [c]", f"configs: {{c: {{content: {'x' * 500_001}}}}}", "the limit is 500000"),
        ("pre_start: [{command: a}]", "  web-pre-start-1: {image: x}", "a pre_start step of web"),
    ],
    ids=["service", "replicas", "config", "step"],
)
def test_exceeded_limits_are_refused_with_file_and_line(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], service: str, rest: str, cause: str
) -> None:
    """With the file and the line."""
    file = tmp_path / "compose.yaml"
    file.write_text(f"name: shop\nservices:\n  web: {{image: x, {service}}}\n{rest}")
    assert main(["config", "-q", "-f", str(file)], {}) == ExitCode.REFUSED
    error = capsys.readouterr().err
    assert f"refused: {file}:" in error
    assert cause in error


def test_a_missing_bind_mount_source_is_only_a_warning(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """It is right on a cluster of this machine."""
    file = tmp_path / "compose.yaml"
    file.write_text("name: shop\nservices: {web: {image: x, volumes: ['./a.conf:/a.conf']}}")
    arguments = ["config", "-q", "-f", str(file), "--env-file", "/dev/null"]
    assert main(arguments, {}) == ExitCode.CONVERGED
    assert "a.conf does not exist" in capsys.readouterr().err


def test_a_directory_named_dot_env_is_no_env_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is a usual name of a Python virtual environment."""
    (tmp_path / ".env").mkdir()
    (tmp_path / "compose.yaml").write_text("name: shop\nservices: {web: {image: x}}")
    monkeypatch.chdir(tmp_path)
    assert main(["config", "-q"], {}) == ExitCode.CONVERGED
