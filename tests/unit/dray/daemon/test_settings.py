"""Daemon settings follow source precedence, and errors name the setting and its source."""

from __future__ import annotations

from dataclasses import FrozenInstanceError
from pathlib import Path
from typing import Any

import pytest

from dray.addresses import HostPort, ServiceUrl
from dray.daemon.log import LogLevel
from dray.daemon.settings import DaemonSettings
from dray.errors import InvalidRequest
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings
from dray.tls import TlsFiles

_SCHEDULER = (
    *("--etcd", "http://127.0.0.1:2379"),
    *("--listen", "127.0.0.1:7400"),
    *("--advertise", "127.0.0.1:7400"),
)
_NODE = ("--scheduler", "10.0.0.1:7400", "--name", "n1", "--advertise", "10.0.0.9")


def _scheduler(*arguments: str, **environment: str) -> SchedulerSettings:
    return SchedulerSettings.load([*_SCHEDULER, *arguments], environment)


def _node(*arguments: str, **environment: str) -> NodeSettings:
    return NodeSettings.load([*_NODE, *arguments], environment)


def _file(folder: Path, content: str) -> str:
    path = folder / "dray.toml"
    path.write_text(content)
    return str(path)


def test_documented_daemon_command_lines_are_parsed() -> None:
    """The fixed command lines of both daemons are read as they are written down."""
    line = "--etcd http://10.0.0.1:2379,http://10.0.0.2:2379 --listen 127.0.0.1:7400 "
    line += "--advertise 10.0.0.1:7400 --data /data"
    scheduler = SchedulerSettings.load(line.split(" "), {})
    assert scheduler.etcd == tuple(
        ServiceUrl(HostPort(host, 2379)) for host in ("10.0.0.1", "10.0.0.2")
    )
    assert scheduler.listen == HostPort("127.0.0.1", 7400)
    assert scheduler.advertise == HostPort("10.0.0.1", 7400)
    assert scheduler.data_dir == Path("/data")
    line = "--scheduler 10.0.0.1:7400,10.0.0.2:7400 --name n1 --advertise 10.0.0.9 --data /data "
    line += "--label zone=a --label disk=ssd"
    node = NodeSettings.load(line.split(" "), {})
    assert node.scheduler == (HostPort("10.0.0.1", 7400), HostPort("10.0.0.2", 7400))
    assert (node.name, node.advertise, node.data_dir) == ("n1", "10.0.0.9", Path("/data"))
    assert node.labels == (("disk", "ssd"), ("zone", "a"))


def test_flags_override_variables_and_variables_override_the_file(tmp_path: Path) -> None:
    """Defaults give way to the file, the file to variables, variables to flags, one by one."""
    file = _file(
        tmp_path, 'restart_wait_s = "1m"\ngossip_port = 1\ndocker_host = "unix:///a"\nname = "f"\n'
    )
    settings = NodeSettings.load(
        ["--config", file, *_NODE, "--gossip-port", "3"],
        {"DRAY_NODE_GOSSIP_PORT": "2", "DRAY_NODE_DOCKER_HOST": "unix:///b", "OTHER": "x"},
    )
    shown = {each.name: (each.value, each.source) for each in settings.describe()}
    assert shown["restart_wait_s"] == ("1m", file)
    assert shown["docker_host"] == ("unix:///b", "DRAY_NODE_DOCKER_HOST")
    assert shown["gossip_port"] == ("3", "--gossip-port")
    assert shown["name"] == ("n1", "--name")
    assert shown["log_level"] == ("info", "default")
    assert shown["scheduler"] == ("10.0.0.1:7400", "--scheduler")


def test_the_units_variables_apply_without_systemd(tmp_path: Path) -> None:
    """So `dray node config` in a shell shows what the daemon will get, and finds a typo."""
    file, unit_file = _file(tmp_path, "gossip_port = 1\n"), tmp_path / "node.env"
    unit_file.write_text("DRAY_NODE_GOSSIP_PORT=2\r\n", encoding="utf-8-sig")
    shown = {each.name: (each.value, each.source) for each in _node("--config", file).describe()}
    assert shown["gossip_port"] == ("2", str(unit_file))
    assert _node("--config", file, DRAY_NODE_GOSSIP_PORT="3").gossip_port == 3
    unit_file.write_text("DRAY_NODE_RESERVE_MEMORY=2XB\n")
    with pytest.raises(InvalidRequest, match=r"reserve_memory: .*node\.env"):
        _node("--config", file)


def test_a_settings_file_accepts_native_toml_types(tmp_path: Path) -> None:
    """Lists, tables, numbers and times are read in TOML's own types as well."""
    file = _file(
        tmp_path,
        "\n".join(
            (
                'scheduler = ["10.0.0.1:7400", "[::1]:7400"]',
                'name = "n1"',
                'advertise = "10.0.0.9"',
                "restart_wait_s = 2.5",
                "insecure = true",
                'log_level = "debug"',
                "[labels]",
                'zone = "a,b"',
                "rack = 7",
            )
        ),
    )
    settings = NodeSettings.load([], {"DRAY_NODE_CONFIG": file})
    assert settings.scheduler[1] == HostPort("::1", 7400)
    assert (settings.restart_wait_s, settings.insecure) == (2.5, True)
    assert settings.log_level is LogLevel.DEBUG
    assert settings.labels == (("rack", "7"), ("zone", "a,b"))


def test_a_file_may_have_a_byte_order_mark(tmp_path: Path) -> None:
    """Notepad writes one."""
    file = tmp_path / "node.toml"
    file.write_text("gossip_port = 9\n", encoding="utf-8-sig")
    assert NodeSettings.load(_NODE, {}, default_file=file).gossip_port == 9


def test_the_default_file_may_be_missing_and_a_named_one_may_not(tmp_path: Path) -> None:
    """Without a name the usual file is read if it is there; a named one must be."""
    usual = tmp_path / "usual.toml"
    assert NodeSettings.load(_NODE, {}, default_file=usual).gossip_port == 7401
    usual.write_text("gossip_port = 9\n")
    assert NodeSettings.load(_NODE, {}, default_file=usual).gossip_port == 9
    with pytest.raises(InvalidRequest, match=r"cannot read .*missing.toml: No such file"):
        _node("--config", str(tmp_path / "missing.toml"))


def test_a_flag_turns_off_a_switch_set_by_a_variable() -> None:
    """What a variable switched on, a flag switches off."""
    assert _node(DRAY_NODE_INSECURE="1").insecure
    assert not _node("--no-insecure", DRAY_NODE_INSECURE="1").insecure


@pytest.mark.parametrize(
    ("arguments", "environment"),
    [
        ((), {"DRAY_NODE_GOSIP_PORT": "1"}),
        (("--gosip-port", "1"), {}),
        (("--gossip", "1"), {}),
        (("--gossip-port",), {}),
        (("--gossip-port", "0"), {}),
        ((), {"DRAY_NODE_GOSSIP_PORT": "x"}),
        (("--restart-wait-s", "11m"), {}),
        (("--restart-wait-s", "nan"), {}),
        (("--restart-wait-s", "soon"), {}),
        (("--name", "N 1"), {}),
        (("--advertise", "node1"), {}),
        (("--advertise", "::"), {}),
        (("--scheduler", "10.0.0.1"), {}),
        (("--label", "zone"), {}),
        (("--label", "a=1", "--label", "a=2"), {}),
        (("--docker-host", "tcp://x"), {}),
        (("--data", ""), {}),
        (("--log-level", "loud"), {}),
        (("--insecure", "maybe"), {}),
        ((), {"DRAY_NODE_INSECURE": "maybe"}),
        (("--tls-cert", "/a"), {"DRAY_NODE_TLS_KEY": "/b"}),
    ],
    ids=str,
)
def test_a_wrong_setting_is_named_with_its_source(
    arguments: tuple[str, ...], environment: dict[str, str], check_text
) -> None:
    """Each message has the setting, what is allowed, the value and where it came from."""
    with pytest.raises(InvalidRequest) as caught:
        _node(*arguments, **environment)
    check_text(caught.value)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("nmae = 'x'", "dray.toml: nmae: no such setting (did you mean name?)"),
        ("[node]\nname = 'x'", "dray.toml: node: no such setting"),
        ("name = ", "dray.toml is not TOML: Invalid value (at end of document)"),
        ("a = 1\nb = [", "is not TOML: "),
        pytest.param("a = " + "[" * 5000, "is not TOML: ", id="deep"),
        ("n\0a\0", "dray.toml is not TOML: line 1 contains a NUL byte and may be UTF-16"),
        ("gossip_port = 'x'", "gossip_port: must be an integer"),
        ("gossip_port = 1.5", "gossip_port: must be an integer"),
        ("log_level = []", "log_level: must be one of debug, "),
        ("docker_host = 5", "docker_host: must be a string"),
        ("reserve_memory = -1", "reserve_memory: must be at least 0"),
        ("scheduler = 5", "scheduler: '5' has no port"),
        ("labels = 5", "labels: must be a table or a list of KEY=VALUE (5 from "),
        ("restart_wait_s = inf", "restart_wait_s: "),
    ],
)
def test_an_error_in_a_settings_file_names_the_file(
    tmp_path: Path, content: str, message: str
) -> None:
    """Unknown keys, bad syntax and wrong types in the file are told with the file."""
    with pytest.raises(InvalidRequest) as caught:
        NodeSettings.load(["--config", _file(tmp_path, content)], {"DRAY_NODE_NAME": "n1"})
    assert message in str(caught.value)
    assert "dray.toml" in str(caught.value)


def test_all_invalid_settings_are_reported_at_once(check_text) -> None:
    """What is missing and what is out of bounds come in one message, with how to give it."""
    with pytest.raises(InvalidRequest) as caught:
        SchedulerSettings.load(["--lease-ttl-s", "1s"], {})
    check_text(caught.value.message.split("; "))
    assert caught.value.context["field"] == "etcd,listen,advertise,lease_ttl_s"


@pytest.mark.parametrize(
    "arguments",
    [
        ("--advertise", "0.0.0.0:7400"),
        ("--advertise", "10.0.0.1:0"),
        ("--etcd", "https://127.0.0.1:2379"),
        ("--etcd-ca", "/ca"),
        ("--etcd-cert", "/c"),
        ("--etcd-cert", "/c", "--etcd-key", "/k"),
        ("--etcd-user", "root"),
        ("--etcd-password", "x"),
    ],
    ids=" ".join,
)
def test_contradictory_scheduler_settings_are_refused(
    arguments: tuple[str, ...], check_text
) -> None:
    """What cannot hold together is refused before anything starts."""
    with pytest.raises(InvalidRequest) as caught:
        _scheduler(*arguments)
    check_text(caught.value)


def test_the_etcd_password_is_hidden_in_repr_description_and_errors() -> None:
    """A password is read, and neither described, printed nor echoed in an error."""
    variables = {"DRAY_SCHEDULER_ETCD_PASSWORD": "hunter2", "DRAY_SCHEDULER_ETCD_USER": "root"}
    settings = _scheduler(**variables)
    assert settings.etcd_password.get_secret_value() == "hunter2"
    assert "hunter2" not in repr(settings) + str(settings) + str(settings.describe())
    assert {each.name: each.value for each in settings.describe()}["etcd_password"] == "<hidden>"
    with pytest.raises(InvalidRequest) as caught:
        _scheduler("--lease-ttl-s", "1s", DRAY_SCHEDULER_ETCD_PASSWORD="hunter2")
    assert "hunter2" not in str(caught.value)


def test_three_tls_files_enable_mutual_tls() -> None:
    """Three files make mutual TLS, none makes plain text."""
    assert _node().tls_files is None
    settings = _node("--tls-cert", "/c", "--tls-key", "/k", "--tls-ca", "/a")
    assert settings.tls_files == TlsFiles(Path("/c"), Path("/k"), Path("/a"))


def test_settings_are_frozen_and_ignore_the_process_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The object is frozen, and constructing it looks at no environment."""
    monkeypatch.setenv("NAME", "evil")
    monkeypatch.setenv("GOSSIP_PORT", "9")
    with pytest.raises(TypeError):
        NodeSettings()  # type: ignore[call-arg]
    settings = _node()
    assert settings.gossip_port == 7401
    with pytest.raises(FrozenInstanceError):
        settings.gossip_port = 1


@pytest.mark.parametrize("settings", [SchedulerSettings, NodeSettings])
def test_every_setting_has_a_description_and_its_flag_in_the_help(
    settings: type[DaemonSettings],
) -> None:
    """Each has a sentence, and the help shows every flag with it."""
    text = settings._parser().format_help()
    flat = " ".join(text.split())
    for name, field in settings.list_settings().items():
        assert field.description
        assert field.description.endswith(".")
        if name != "etcd_password":
            assert settings.flag_of(name) in flat


def test_help_exits_0_without_required_flags(capsys: pytest.CaptureFixture[str]) -> None:
    """`--help` prints and ends with 0, also while required flags are missing."""
    with pytest.raises(SystemExit) as caught:
        SchedulerSettings.load(["--help"], {})
    assert caught.value.code == 0
    assert "usage: dray scheduler run" in capsys.readouterr().out


@pytest.mark.parametrize("seconds", ["3", "3.0", " 3s ", "3000ms"])
def test_a_bare_duration_uses_the_unit_in_the_settings_name(seconds: str) -> None:
    """A plain number is in the unit that the setting's name ends with."""
    settings: Any = _node(DRAY_NODE_RESTART_WAIT_S=seconds)
    assert settings.restart_wait_s == 3.0
