"""Which cluster a command talks to follows from contexts, variables and flags."""

from __future__ import annotations

import dataclasses
import io
import json
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.base.context import Context, reload_context
from dray.cli.base.exit_status import ExitCode
from dray.cli.base.settings import CliSettings
from dray.cluster.ports import API_PORT
from dray.contexts import renewal
from dray.contexts.managers import list_managers
from dray.contexts.saved_context import SavedContext
from dray.contexts.store import ContextStore, config_directory
from dray.errors import FailedPrecondition, UsageError
from dray.views import ResponseHeader

NOW_S = 1_700_000_000.0
FILES = {"certificate": b"cert", "private_key": b"key", "authorities": b"ca"}
LOCAL = (HostPort("127.0.0.1", API_PORT),)


def a_context(name: str, *hosts: str) -> SavedContext:
    """Return access for eve to a cluster of some hosts."""
    found = tuple(HostPort(host, API_PORT) for host in hosts or (name,))
    return SavedContext(name, found, "c1", "eve", "deployer", ("shop*",), NOW_S)


@pytest.fixture(name="home")
def _home(tmp_path: Path) -> dict[str, str]:
    """An environment with the contexts "one", which is in use, and "two"."""
    home = {"HOME": str(tmp_path)}
    contexts = ContextStore(config_directory(home))
    contexts.save(a_context("one", "192.0.2.1", "192.0.2.2"), **FILES)
    contexts.save(a_context("two", "192.0.2.9"), **FILES)
    contexts.set_current("one")
    return home


@pytest.mark.parametrize(
    ("flags", "variables", "name", "host"),
    [
        ({}, {}, "one", "192.0.2.1"),
        ({}, {"DRAY_CONTEXT": "two"}, "two", "192.0.2.9"),
        ({"context": "one"}, {"DRAY_CONTEXT": "two"}, "one", "192.0.2.1"),
        ({}, {"DRAY_HOST": "192.0.2.7"}, "", "192.0.2.7"),
        ({}, {"DRAY_HOST": "192.0.2.7", "DRAY_CONTEXT": "two"}, "", "192.0.2.7"),
        ({}, {"DRAY_HOST": "192.0.2.2"}, "one", "192.0.2.2"),
        ({"host": "192.0.2.2"}, {"DRAY_HOST": "192.0.2.7"}, "one", "192.0.2.2"),
        ({"host": "192.0.2.9"}, {}, "", "192.0.2.9"),
        ({"context": "two"}, {"DRAY_HOST": "192.0.2.7"}, "two", "192.0.2.9"),
        ({"context": "two", "host": "192.0.2.7"}, {}, "two", "192.0.2.7"),
    ],
)
def test_dray_context_selects_a_context_and_dray_host_bypasses_it(
    home: dict[str, str], flags: dict[str, str], variables: dict[str, str], name: str, host: str
) -> None:
    """Who names another cluster is without the context: its certificate is for its cluster."""
    settings = CliSettings.load(flags, home | variables)
    assert settings.hosts[0] == HostPort(host, API_PORT)
    assert (settings.context.name if settings.context else "") == name
    assert (settings.tls_files is not None) is bool(name)
    assert settings.problem is None


def test_a_context_overrides_cli_toml_but_not_tls_variables(
    home: dict[str, str],
) -> None:
    """The three files of a certificate are never mixed."""
    config_directory(home).joinpath("cli.toml").write_text(
        'host = "a"\nformat = "json"\ntls_cert = "/c"\ntls_key = "/k"\ntls_ca = "/a"\n'
    )
    settings = CliSettings.load({}, home)
    assert settings.context is not None
    assert settings.tls_key == settings.context.key_path
    assert settings.output_format is not None
    other = {"DRAY_TLS_CERT": "/c2", "DRAY_TLS_KEY": "/k2", "DRAY_TLS_CA": "/a2"}
    settings = CliSettings.load({}, home | other)
    assert (settings.context, settings.hosts) == (None, (HostPort("a", API_PORT),))
    assert settings.tls_cert == Path("/c2")


def test_a_missing_context_fails_only_commands_that_need_it(
    home: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """What mends it goes on to work."""
    settings = CliSettings.load({"context": "three"}, home)
    assert (settings.context, settings.hosts) == (None, LOCAL)
    assert main(["ls", "--context", "three"], home) == ExitCode.USAGE
    assert "there is no context 'three' (`dray context ls` lists them" in capsys.readouterr().err
    assert main(["token", "--context", "three"], home) == ExitCode.USAGE
    assert main(["--context", "three", "version"], home) == 0
    assert main(["context", "use", "two"], home | {"DRAY_CONTEXT": "three"}) == 0
    assert "DRAY_CONTEXT is set and takes precedence" in capsys.readouterr().err


@pytest.mark.parametrize(
    "content", ["", "host = [", 'host = ["a:b"]\nends = 2026-01-01T00:00:00Z', "host = 5\nends = 5"]
)
def test_a_damaged_context_is_reported_and_can_be_removed(
    home: dict[str, str], capsys: pytest.CaptureFixture[str], content: str
) -> None:
    """The list still has the others, and the damaged one can be removed."""
    contexts = ContextStore(config_directory(home))
    contexts.read("two").directory.joinpath("context.toml").write_text(content)
    with pytest.raises(UsageError, match="is damaged"):
        contexts.read("two")
    assert main(["context", "ls", "--format", "json"], home) == 0
    shown = capsys.readouterr()
    assert [each["name"] for each in json.loads(shown.out)] == ["one"]
    assert "`dray context rm two`" in shown.err
    assert main(["context", "rm", "two"], home) == 0
    assert contexts.list_names() == ["one"]


def test_contexts_are_listed_chosen_and_removed(
    home: dict[str, str], capsys: pytest.CaptureFixture[str]
) -> None:
    """With the names that scripts rely on."""
    assert main(["context", "use", "two"], home) == 0
    capsys.readouterr()
    assert main(["context", "ls", "--format", "json"], home) == 0
    one, two = json.loads(capsys.readouterr().out)
    assert two == {
        "name": "two",
        "in_use": True,
        "hosts": ["192.0.2.9:7400"],
        "cluster": "c1",
        "user": "eve",
        "role": "deployer",
        "projects": ["shop*"],
        "certificate_ends": "2023-11-14T22:13:20.000Z",
    }
    assert one["in_use"] is False
    assert main(["context", "show"], home) == 0
    assert "has expired" in capsys.readouterr().out
    assert main(["context", "rm", "two"], home) == 0
    assert main(["context", "show"], home) == ExitCode.USAGE
    assert "no context is in use" in capsys.readouterr().err
    assert main(["context", "rm", "../one"], home) == ExitCode.USAGE
    assert ContextStore(config_directory(home)).list_names() == ["one"]


def test_a_context_key_is_readable_only_by_its_owner(home: dict[str, str]) -> None:
    """A context is replaced as a whole, and nothing else is left."""
    contexts = ContextStore(config_directory(home))
    saved = contexts.save(a_context("one", "a"), **FILES | {"private_key": b"other"})
    assert (saved.key_path.read_bytes(), saved.hosts[0].host) == (b"other", "a")
    assert stat.S_IMODE(saved.key_path.stat().st_mode) == 0o600
    assert stat.S_IMODE(saved.directory.stat().st_mode) == 0o700
    assert sorted(path.name for path in saved.directory.parent.iterdir()) == ["one", "two"]
    contexts.save_renewed_certificate(
        dataclasses.replace(saved, role="admin"), certificate=b"n", authorities=b"m"
    )
    assert (saved.cert_path.read_bytes(), contexts.read("one").role) == (b"n", "admin")
    assert len(list(saved.directory.iterdir())) == 5  # with the previous certificate


def test_a_context_is_renewed_at_an_explicitly_given_address(
    home: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who names its new address renews the context there, and not where it was."""
    asked = []

    def ask(context: Context, _: object) -> SavedContext | None:
        asked.append(context.settings.hosts)
        return context.settings.context

    monkeypatch.setattr("dray.cli.base.connection.call_cluster", ask)
    assert main(["--context", "two", "--host", "192.0.2.7", "context", "renew"], home) == 0
    assert main(["context", "renew", "two"], home) == 0
    assert asked == [(HostPort(host, API_PORT),) for host in ("192.0.2.7", "192.0.2.9")]


@pytest.mark.parametrize("name", ["", "..", "a/b", ".hidden", "-x", "a" * 129, "ä"])
def test_invalid_context_names_are_refused(home: dict[str, str], name: str) -> None:
    """A name is one folder of the contexts."""
    with pytest.raises(UsageError):
        ContextStore(config_directory(home)).save(a_context(name, "a"), **FILES)
    with pytest.raises(UsageError):
        ContextStore(config_directory(home)).read(name)


def test_check_writable_refuses_an_unwritable_directory_and_creates_nothing(tmp_path: Path) -> None:
    """A token is good for one login; it is not spent for nothing."""
    file = tmp_path / "file"
    file.touch()
    with pytest.raises(FailedPrecondition, match="cannot write into"):
        ContextStore(file / "dray").check_writable()
    ContextStore(tmp_path / "new" / "dray").check_writable()
    assert list(tmp_path.iterdir()) == [file]


@pytest.mark.parametrize(
    ("left_s", "laters_s"),
    [(80 * 86_400.0, (0.0, 60.0, 3_700.0)), (60.0, (0.0, 3.0, 10.0))],
    ids=["usual", "short-lived"],
)
def test_background_certificate_renewal_is_rate_limited(
    home: dict[str, str],
    monkeypatch: pytest.MonkeyPatch,
    left_s: float,
    laters_s: tuple[float, ...],
) -> None:
    """From the second day of its 90 on, beside whatever command comes; if it ends soon, sooner."""
    saved = ContextStore(config_directory(home)).read("one")
    assert renewal.is_renewal_due(saved, NOW_S - 88.9 * 86_400.0)
    assert not renewal.is_renewal_due(saved, NOW_S - 89.1 * 86_400.0)
    begun: list[list[str]] = []
    monkeypatch.setattr("os.posix_spawn", lambda _path, words, *_, **__: begun.append(words))
    mark_s = 0.0
    for later_s in laters_s:
        held = dataclasses.replace(saved, cert_expires_unix_s=mark_s + left_s)
        renewal.start_background_renewal(held, home, mark_s + later_s)
        mark_s = mark_s or saved.directory.joinpath("renewing").stat().st_mtime
    assert [words[-3:] for words in begun] == [["context", "renew", "one"]] * 2


def test_reload_context_reads_the_renewed_certificate_and_puts_the_given_host_first(
    home: dict[str, str],
) -> None:
    """And goes on at the scheduler that is its turn."""
    context = Context(CliSettings.load({}, home), io.StringIO(), io.StringIO())
    assert context.settings.context is not None
    later = dataclasses.replace(context.settings.context, cert_expires_unix_s=NOW_S + 60.0)
    ContextStore(config_directory(home)).save_renewed_certificate(
        later, certificate=b"new", authorities=b"new"
    )
    first, second = context.settings.hosts
    settings = reload_context(context, second).settings
    assert settings.hosts == (second, first)
    assert settings.context == later
    assert (
        reload_context(
            dataclasses.replace(context, settings=CliSettings()), LOCAL[0]
        ).settings.context
        is None
    )


def test_loading_a_context_imports_no_cryptography_ssl_asyncio_grpc_or_json(
    home: dict[str, str],
) -> None:
    """It is done at each start of the command."""
    code = (
        "import sys; from dray.cli.base.settings import CliSettings\n"
        "assert CliSettings.load({}, None).context.name == 'one'\n"
        "print(sorted({'cryptography', 'ssl', 'asyncio', 'grpc', 'json'} & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], env=home, capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("[]\n", "")


def test_add_scheduler_addresses_merges_valid_addresses_and_keeps_the_first_host(home):
    """Its first host stays first, one that is away stays, and a malformed address is ignored."""
    contexts = ContextStore(config_directory(home))
    contexts.add_scheduler_addresses("one", ["192.0.2.3:7400", "192.0.2.1:7400"])
    contexts.add_scheduler_addresses("one", ["not an address"])
    assert contexts.read("one") == dataclasses.replace(
        a_context("one", "192.0.2.1", "192.0.2.3", "192.0.2.2"),
        directory=contexts.read("one").directory,
    )


@pytest.mark.parametrize(
    ("reached", "first"),
    [("dray.test", "203.0.113.1"), ("10.0.0.1", "10.0.0.1"), ("127.0.0.1", "10.0.0.1")],
)
def test_public_or_private_addresses_come_first_to_match_the_one_reached(reached, first):
    """The Go and TypeScript clients try a context's addresses in turn."""
    header = ResponseHeader(
        scheduler_addresses=("10.0.0.1:7400",), public_addresses=("203.0.113.1:7400",)
    )
    managers = list_managers(header, HostPort(reached, API_PORT))
    assert (managers[0].host, len(managers)) == (first, 2)


@pytest.mark.parametrize(
    "name", ["DEPLOY_KEY", "CONTEXT", "HOST", "CONFIG", "TLS_CERT", "TLS_KEY", "TLS_CA"]
)
def test_an_empty_variable_does_not_fall_back_to_a_saved_login(
    home: dict[str, str], capsys: pytest.CaptureFixture[str], name: str
) -> None:
    """A pipeline's missing secret must not deploy with the runner's login; `--context` may."""
    environment = home | {f"DRAY_{name}": ""}
    settings = CliSettings.load({}, environment)
    assert (settings.context, settings.tls_files) == (None, None)
    for command in ("ps", "whoami"):
        assert main([command], environment) == ExitCode.USAGE
        assert f"DRAY_{name} is set, but empty" in capsys.readouterr().err
    assert CliSettings.load({"context": "two"}, environment).context.name == "two"
    assert "--context is empty" in str(CliSettings.load({"context": ""}, environment).problem)
