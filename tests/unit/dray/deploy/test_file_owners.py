"""Which owner and mode a config or secret gets from its file, depending on who deploys."""

from __future__ import annotations

import os

import pytest

from dray.deploy.file_owners import FileAccess, apply_file_access, read_file_access
from dray.model import ContainerSpec, FileMount, ImageOptions, ProjectSpec
from tests.support.builders import a_service

LAPTOP, CI, GIT = FileAccess(0o600, 501, 20), FileAccess(0o644, 1001, 1001), FileAccess(0o444)
SERVER = FileAccess(0o640, 70, 71, is_chosen=True)
ROOTS = FileAccess(0o600, is_chosen=True)
OPEN, PRIVATE = ("", "", 0o444), ("70", "71", 0o440)


def build_project(access, user):
    """Return a project whose service mounts one secret."""
    mount = FileMount("key", "/run/secrets/key", *access)
    container = ContainerSpec(ImageOptions("db"), user=user, secrets=(mount,))
    return ProjectSpec("shop", (a_service("db", container=container),))


def deploy(file, deployed=None, *, user="", old_user=None, source="file", **stated):
    """Return the secret's owner and mode, and the warnings."""
    written = (stated.get("uid", ""), "", stated.get("mode", 0o444))
    config = {
        "services": {"db": {"secrets": [{"source": "key", **stated}]}},
        "secrets": {"key": {source: "/key"}},
    }
    before = deployed and build_project(deployed, user if old_user is None else old_user)
    project, notices = apply_file_access(
        build_project(written, user), config, before, lambda _: file
    )
    (mount,) = project.services[0].task.container.secrets
    return (mount.uid, mount.gid, mount.mode), " ".join(map(str, notices))


def test_on_the_server_a_file_keeps_its_owner_and_mode():
    """As under Compose, also if the service's user cannot read it, which gets a warning."""
    for deployed in (None, ("5", "5", 0o440)):  # none after `dray down`
        access, warning = deploy(SERVER, deployed)
        assert (access, "only that owner and root" in warning) == (PRIVATE, True)
    assert deploy(SERVER, PRIVATE) == (PRIVATE, "")
    access, warning = deploy(SERVER, user="33")
    assert (access, "user 33 may not read it" in warning) == (PRIVATE, True)
    assert deploy(SERVER, user="33:71") == (PRIVATE, "")
    assert deploy(FileAccess(0o644, 5, 6, is_chosen=True), PRIVATE)[0] == ("5", "6", 0o444)


def test_after_an_upgrade_only_a_private_secret_changes():
    """Earlier releases have mounted every file with 0444."""
    for file in (CI, GIT, FileAccess(0o664, 5, 5, is_chosen=True)):
        assert deploy(file, OPEN) == (OPEN, "")
    assert deploy(CI) == (OPEN, "")
    assert deploy(SERVER, OPEN, user="70") == (PRIVATE, "")
    assert deploy(FileAccess(0o755, is_chosen=True), OPEN) == (OPEN, "")
    assert deploy(FileAccess(0o755))[0][2] == 0o555


def test_a_deployed_config_becomes_executable_with_its_file():
    """It may be a script."""
    container = ContainerSpec(ImageOptions("db"), configs=(FileMount("run", "/run.sh"),))
    project = ProjectSpec("shop", (a_service("db", container=container),))
    config = {"services": {"db": {}}, "configs": {"run": {"file": "/run.sh"}}}
    changed, _ = apply_file_access(project, config, project, lambda _: FileAccess(0o755))
    assert changed.services[0].task.container.configs[0].mode == 0o555


@pytest.mark.parametrize("user", ["", "0", "33", "postgres"])
@pytest.mark.parametrize("file", [SERVER, ROOTS, LAPTOP])
def test_no_file_locks_a_running_service_out(file, user):
    """Its user may be the image's, or the one that its entrypoint switches to."""
    access, warning = deploy(file, OPEN, user=user)
    assert (access, "every user of the container can read it" in warning) == (OPEN, True)
    for_roots_group = ("", "", 0o440)
    assert deploy(file, for_roots_group, user=user, mode=0o440) == (for_roots_group, "")


def test_a_private_file_on_the_server_can_get_another_owner():
    """Unless the service is known to lose it. A stated mode makes a deployed file private."""
    access, warning = deploy(ROOTS, PRIVATE)
    assert (access, "only that owner and root" in warning) == (("0", "0", 0o400), True)
    assert deploy(ROOTS, PRIVATE, user="70")[0] == PRIVATE
    assert deploy(SERVER, OPEN, mode=0o440) == (PRIVATE, "")


@pytest.mark.parametrize("user", ["", "33"])
@pytest.mark.parametrize("server", [ROOTS, FileAccess(0o644, 5, 5, is_chosen=True)])
def test_deployers_that_take_turns_replace_no_container(server, user):
    """Once the server has had its turn, whoever was first."""
    files = (server, LAPTOP, CI, GIT, None)
    for first in files:
        settled = deploy(server, deploy(first, user=user)[0], user=user)[0]
        assert {deploy(file, settled, user=user)[0] for file in files} == {settled}


@pytest.mark.parametrize("user", ["", "70", "postgres"])
@pytest.mark.parametrize("file", [LAPTOP, CI, GIT, None, FileAccess(0o755, is_guessed=True)])
def test_another_deployer_changes_nothing(file, user):
    """It neither locks the service out, nor opens the file, nor replaces a container."""
    assert deploy(file, PRIVATE, user=user)[0] == PRIVATE


def test_a_laptops_private_file_goes_to_the_services_user_if_that_is_known():
    """Otherwise a new service gets a warning."""
    assert deploy(LAPTOP, user="33:34") == (("33", "34", 0o400), "")
    access, warning = deploy(LAPTOP)
    assert (access, "only that owner and root" in warning) == (("501", "20", 0o400), True)


def test_a_services_own_file_follows_its_user():
    """Also without the file; another user's file stays."""
    assert deploy(None, PRIVATE, user="5:6", old_user="70")[0] == ("5", "6", 0o440)
    assert deploy(None, PRIVATE, user="5:6", old_user="8")[0] == PRIVATE


def test_what_the_compose_file_states_wins_and_a_variable_has_no_owner():
    """`mode: 0444` is the way to keep a private file readable."""
    assert deploy(SERVER, OPEN, mode=0o444) == (OPEN, "")
    assert deploy(LAPTOP, uid="5")[0] == deploy(ROOTS, OPEN, uid="5")[0] == ("5", "", 0o400)
    assert deploy(CI, mode=0o440)[0] == deploy(GIT, mode=0o440)[0] == ("", "", 0o440)
    assert deploy(LAPTOP, PRIVATE, mode=0o400)[0] == ("70", "71", 0o400)
    assert deploy(SERVER, PRIVATE, source="environment") == (OPEN, "")


def test_a_file_is_chosen_on_the_server_and_a_pipe_has_no_mode(tmp_path):
    """Elsewhere, the deployer's own file is not."""
    key, directory = tmp_path / "key", str(tmp_path)
    key.touch(0o600)
    os.mkfifo(tmp_path / "pipe")
    for is_server in (False, True):
        access = read_file_access(str(key), directory, is_server=is_server)
        assert (access.mode & 0o777, access.is_chosen) == (0o600, is_server)
    for name in ("pipe", "absent"):
        assert read_file_access(str(tmp_path / name), directory, is_server=True) is None
