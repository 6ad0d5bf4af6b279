"""The deprecated `SettingsProcess` gives the same values, errors and exits as `load`."""

from __future__ import annotations

from typing import Any

import pytest
from dray.settings_apart import SettingsProcess

from dray.daemon.settings import DaemonSettings
from dray.errors import InvalidRequest
from dray.node.settings import NodeSettings
from dray.scheduler.settings import SchedulerSettings

NEEDED: dict[type[DaemonSettings], tuple[str, str]] = {
    SchedulerSettings: ("--etcd=http://127.0.0.1:2379", "--listen=127.0.0.1:1"),
    NodeSettings: ("--scheduler=127.0.0.1:7400", "--name=n"),
}


def read(kind: type[DaemonSettings], *flags: str) -> Any:
    """Return the settings through the deprecated class."""
    return SettingsProcess(kind.__module__, kind.__name__, flags).result()


@pytest.mark.parametrize("kind", list(NEEDED))
def test_the_settings_process_returns_the_same_values_as_load(
    kind: type[DaemonSettings], monkeypatch: pytest.MonkeyPatch
) -> None:
    """All values and properties, also the secret ones."""
    address = "127.0.0.1:7400" if kind is SchedulerSettings else "127.0.0.1"
    flags = (*NEEDED[kind], f"--advertise={address}", "--insecure")
    monkeypatch.setenv("DRAY_SCHEDULER_ETCD_USER", "root")
    monkeypatch.setenv("DRAY_SCHEDULER_ETCD_PASSWORD", "s3cret")
    whole, plain = kind.load(flags), read(kind, *flags)
    secrets = {"etcd_password"} & set(kind.list_settings())
    for name in set(kind.list_settings()) - secrets:
        assert getattr(plain, name) == getattr(whole, name), name
    assert plain.tls_files is None
    for name in secrets:
        assert getattr(plain, name).get_secret_value() == "s3cret"
        assert "s3cret" not in repr(plain)


def test_the_settings_process_raises_the_same_errors_as_load() -> None:
    """The error is that of `load`: message, hint and field."""
    with pytest.raises(InvalidRequest) as found:
        read(NodeSettings, "--nam=x")
    with pytest.raises(InvalidRequest) as expected:
        NodeSettings.load(["--nam=x"])
    assert str(found.value) == str(expected.value)
    assert found.value.context == expected.value.context


def test_help_is_printed_once_and_exits_0(capfd: pytest.CaptureFixture[str]) -> None:
    """It is printed once."""
    with pytest.raises(SystemExit) as found:
        read(NodeSettings, "--help")
    assert found.value.code == 0
    assert capfd.readouterr().out.count("usage:") == 1


def test_the_old_node_messages_import_path_gives_the_same_module() -> None:
    """Both names give one module, so its classes and its state are not duplicated."""
    from dray import node_messages as old
    from dray.cluster import node_messages

    assert old is node_messages
