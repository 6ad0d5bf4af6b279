"""Commands on an imported server choose a login of its cluster, or its engine."""

from __future__ import annotations

import argparse
import io
import struct
from types import SimpleNamespace

import pytest

from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.workflows.takeover import local_commands, local_containers, login, plugin_login
from dray.cli.workflows.takeover.plugin_process import find_config_variables
from dray.contexts import store
from dray.contexts.saved_context import SavedContext
from dray.errors import FailedPrecondition, UsageError
from dray.machine.compose_plugin import ComposePlugin, ImportedProject
from dray.model import SlotKey
from dray.views import LoginPlan

SHOP = ImportedProject("shop", "c1", "/srv/shop", "/run/engine.sock", "n1")
OWN = {"cluster_id": "c1", "role": "admin", "cert_expires_unix_s": 4e9}


@pytest.fixture
def node_login(tmp_path, monkeypatch):
    """Give the host a login for shop, and return the path of its context."""
    monkeypatch.setattr(store, "NODE_LOGIN_DIRECTORY", tmp_path)
    saved = SavedContext("", (HostPort("m1", 1),), "c1", "node:n1", "deployer", ("shop",), 4e9)
    (tmp_path / "context.toml").write_bytes(store.serialize_context(saved))
    return tmp_path / "context.toml"


@pytest.mark.parametrize(
    ("changes", "with_node", "without_node"),
    [
        ({}, "own", "own"),
        ({"cluster_id": "c2"}, "@node", "@node"),
        ({"cluster_id": ""}, "@node", "@node"),
        ({"cert_expires_unix_s": 1e9}, "@node", "own"),
        ({"role": "viewer"}, "@node", "own"),
        ({"role": "tenant", "projects": ("shop",)}, "@node", "own"),
        ({"role": "deployer", "projects": ("sh*",)}, "own", "own"),
    ],
)
def test_an_own_login_comes_first_only_for_the_same_cluster_and_rights(
    tmp_path, node_login, changes, with_node, without_node
):
    """Naming it in a variable does not change that."""
    environment = {"XDG_CONFIG_HOME": str(tmp_path), "DRAY_CONTEXT": "own"}
    saved = SavedContext("own", (HostPort("m1", 1),), **OWN | changes)
    contexts = store.ContextStore(tmp_path / "dray")
    contexts.save(saved, certificate=b"", private_key=b"", authorities=b"")
    assert plugin_login.choose_context(SHOP, environment) == with_node
    node_login.unlink()
    assert plugin_login.choose_context(SHOP, environment) == without_node


@pytest.mark.usefixtures("node_login")
def test_a_deploy_key_that_does_not_prove_its_cluster_is_passed_over(tmp_path):
    """A CI runner on the server may have one for another cluster."""
    environment = {"HOME": str(tmp_path), "DRAY_DEPLOY_KEY": "other"}
    assert plugin_login.choose_context(SHOP, environment) == "@node"
    assert plugin_login.choose_context(SHOP, environment | {"DRAY_TLS_KEY": ""}) == "@node"


@pytest.mark.usefixtures("node_login")
@pytest.mark.parametrize("variable", ["DRAY_DEPLOY_KEY", "DRAY_TLS_KEY"])
def test_an_empty_key_does_not_fall_back_to_the_nodes_login(tmp_path, capsys, variable):
    """A job that cannot read its secret must not deploy with the server's rights."""
    environment = {"HOME": str(tmp_path), variable: ""}
    assert plugin_login.choose_context(SHOP, environment) == ""
    assert main(["compose", "-p", "shop", "restart"], environment) != 0
    assert f"{variable} is set, but empty" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("is_yes", "answer", "error"),
    [(True, "y", UsageError), (False, "n", FailedPrecondition), (False, "y", None)],
)
def test_only_an_answer_leaves_a_login_on_a_worker(monkeypatch, is_yes, answer, error):
    """A refusal ends the import, so that no job is left without a login unnoticed."""
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True, readline=lambda: answer))
    context, raised = SimpleNamespace(err=io.StringIO()), None
    try:
        plan = LoginPlan("node:n2", "root", needs_consent=True)
        login.require_consent(argparse.Namespace(yes=is_yes), context, plan, "n2")
    except (UsageError, FailedPrecondition) as refusal:
        raised = type(refusal)
    assert (raised, "every node" in context.err.getvalue()) == (error, not is_yes)


def test_a_docker_outside_crons_path_is_found(tmp_path):
    """Docker's CLI tells its plugins how it was called."""
    environment = {"HOME": "/root", "PATH": str(tmp_path)}
    environment["DOCKER_CLI_PLUGIN_ORIGINAL_CLI_COMMAND"] = "/snap/bin/docker"
    assert find_config_variables("", environment) == {"PATH": f"{tmp_path}:/snap/bin"}


def a_container(name, slot=1, state="running", created=100):
    """Return a container of shop/db."""
    entry = {"Labels": {}, "Status": "Up 5 minutes (healthy)", "Command": "sleep 9", "Image": "pg"}
    return local_containers.LocalContainer(SlotKey("shop", "db", slot), name, state, created, entry)


@pytest.fixture
def compose(node_login, monkeypatch):
    """Return a function that runs `dray compose`, and returns where the command has gone."""

    def run(*words, containers, obstacle):
        went = []
        monkeypatch.setattr(ComposePlugin, "list_projects", lambda _: [SHOP])
        monkeypatch.setattr(local_containers, "list_containers", lambda _: containers)
        monkeypatch.setattr(local_commands, "_find_obstacle", lambda *_: obstacle)
        monkeypatch.setattr("shutil.which", lambda *_, **__: "docker")
        monkeypatch.setattr("signal.signal", lambda *_: None)
        monkeypatch.setattr("os.execve", lambda _, argv, __: went.append(" ".join(argv[2:])))
        to_cluster = lambda *_: went.append("cluster") or 0  # noqa: E731
        monkeypatch.setattr("dray.cli.commands.compose._find_function", lambda _: to_cluster)
        monkeypatch.setattr(
            "sys.argv", ["dray", "--context", "@node", "compose", "-p", "shop", *words]
        )
        monkeypatch.chdir(node_login.parent)
        assert main() == 0
        return next(iter(went), "")

    return run


@pytest.mark.parametrize(
    ("containers", "connected", "cut_off"),
    [
        ([a_container("a"), a_container("b", 2)], "a", "a"),
        ([a_container("old"), a_container("new", created=200)], None, "new"),
        ([a_container("b", 2)], None, "b"),
        ([a_container("a", state="exited")], None, None),
    ],
)
def test_exec_enters_a_local_container_unless_the_cluster_knows_better(
    compose, containers, connected, cut_off
):
    """What has moved away is never answered from a container that was left behind."""
    for obstacle, name in (("", connected), ("down", cut_off)):
        went = compose(
            "exec", "-T", "-u", "pg", "db", "ls", containers=containers, obstacle=obstacle
        )
        assert went == (f"exec --interactive --user=pg {name} ls" if name else "cluster")


def test_ps_lists_local_containers_only_without_the_cluster(compose, capsys):
    """A service that is not on this node is not reported as absent."""
    containers = [a_container("old", state="exited"), a_container("a")]
    assert compose("ps", containers=containers, obstacle="") == "cluster"
    assert compose("ps", "db", "web", containers=containers, obstacle="down") == "cluster"
    template = "{{.Name}} {{.ID}} {{.Health}}"
    assert not compose("ps", "-a", "--format", template, containers=containers, obstacle="down")
    assert capsys.readouterr().out == "shop-db-1 a healthy\n"


@pytest.mark.parametrize("has_tty", [False, True])
def test_a_log_stream_is_split_into_lines_wherever_its_chunks_end(has_tty):
    """Only the stream of a container without a terminal has frames."""
    texts = [b"2027-01-10T00:00:01.000000007Z " + text for text in (b"one\n", b"two\n")]
    stream = b"".join(t if has_tty else struct.pack(">BxxxI", 1, len(t)) + t for t in texts)
    pending, messages = bytearray(), []
    for byte in stream:
        pending.append(byte)
        messages += local_containers.pop_messages(pending, has_tty)
    lines = [local_containers.parse_log_line(a_container("a"), message) for message in messages]
    assert [(line.line, line.unix_ns % 10**10) for line in lines] == [
        (b"one", 1_000_000_007),
        (b"two", 1_000_000_007),
    ]
