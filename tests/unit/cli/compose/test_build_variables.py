"""A build gets the project's variables, and no secret value is on its command line."""

import pytest

from dray.compose import LoadRequest, load
from dray.deploy.images import building
from dray.deploy.images.build_command import override_build
from dray.files import DiskFiles

COMPOSE = """
name: shop
services:
  web:
    build:
      secrets: [licence]
      args: [NPM_TOKEN, "AWS_SECRET_ACCESS_KEY=of-the-build"]
secrets:
  licence: {environment: LICENCE}
"""
VARIABLES = "LICENCE=s3cret-licence\nNPM_TOKEN=s3cret-token\nVERSION=7\nDOCKER_HOST=elsewhere\n"


@pytest.mark.parametrize("env_file", [".env", "production.env"])
@pytest.mark.parametrize("exported", [{}, {"LICENCE": "s3cret-exported"}])
def test_a_build_gets_the_variables_of_env_files(tmp_path, monkeypatch, env_file, exported):
    """Docker gets only those that the build names, and none that would change what it does."""
    (tmp_path / "compose.yaml").write_text(COMPOSE)
    (tmp_path / env_file).write_text(VARIABLES)
    env_files = None if env_file == ".env" else (str(tmp_path / env_file),)
    request = LoadRequest(
        (str(tmp_path / "compose.yaml"),), environment=tuple(exported.items()), env_files=env_files
    )
    loaded, calls = load(request, DiskFiles()), []
    monkeypatch.setattr(building, "fetch_engine_platform", lambda: "linux/amd64")
    monkeypatch.setattr(building, "build_image", lambda *arguments: calls.append(arguments))
    build = override_build(loaded.builds[0], ["VERSION", "UNSET"])

    building.run_builds([build], loaded, exported, None, {})

    ((command, _, environment),) = calls
    assert environment == {
        **exported,
        "DRAY_BUILD_SECRET_0": exported.get("LICENCE", "s3cret-licence"),
        "NPM_TOKEN": "s3cret-token",
    }
    expected = {"id=licence,env=DRAY_BUILD_SECRET_0", "NPM_TOKEN", "VERSION=7", "UNSET"}
    assert expected | {"AWS_SECRET_ACCESS_KEY=of-the-build"} <= set(command.command)
    assert "s3cret" not in " ".join(command.command)
