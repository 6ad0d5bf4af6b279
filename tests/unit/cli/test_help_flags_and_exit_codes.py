"""The command line says what is wrong in one line, and ends with the documented status."""

from __future__ import annotations

import contextlib
import importlib
import io
import json
import os
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping
from pathlib import Path

import pytest

from dray import __version__
from dray.addresses import HostPort
from dray.cli.app import main
from dray.cli.base import connection as session
from dray.cli.base.context import Context
from dray.cli.base.exit_status import ExitCode, exit_code_of
from dray.cli.base.settings import CliSettings
from dray.cli.parser.aliases import expand_aliases
from dray.cli.parser.builder import build_parser, import_command
from dray.cli.parser.tree import VERBS
from dray.client import Client
from dray.errors import (
    DeadlineExceeded,
    DrayError,
    FailedPrecondition,
    InternalError,
    InvalidRequest,
    Unavailable,
    UsageError,
)

Capture = pytest.CaptureFixture[str]


class _Failing(Mapping[str, str]):
    """An environment that fails when it is read, with whatever a verb may run into."""

    def __init__(self, error: BaseException) -> None:
        self.error = error

    def __getitem__(self, name: str) -> str:
        raise self.error

    def __iter__(self) -> Iterator[str]:
        raise self.error

    def __len__(self) -> int:
        return 1


def test_version_prints_a_table_json_or_yaml(capsys: Capture) -> None:
    """`version` prints a table, or the same facts as JSON or YAML."""
    assert main(["version", "--client"], {}) == ExitCode.CONVERGED
    table = capsys.readouterr().out
    assert table.splitlines()[0].split() == ["COMPONENT", "VERSION", "PYTHON", "PLATFORM"]
    assert __version__ in table
    assert main(["version", "--client", "--format", "json"], {}) == 0
    (client,) = json.loads(capsys.readouterr().out)
    assert (client["component"], client["version"]) == ("client", __version__)
    assert main(["version", "--client"], {"DRAY_FORMAT": "yaml"}) == 0
    assert capsys.readouterr().out.startswith("- component: client\n")


@pytest.mark.parametrize("verb", ["", "cluster", *VERBS])
def test_every_command_prints_its_help_and_exits_0(capsys: Capture, verb: str) -> None:
    """Every verb explains itself and ends with 0."""
    with pytest.raises(SystemExit) as caught:
        main([*verb.split(), "--help"], {})
    assert caught.value.code == 0
    shown = capsys.readouterr().out
    assert shown.startswith(f"usage: dray {verb}".rstrip())


def test_the_default_help_lists_30_commands_within_45_lines_and_80_columns(capsys: Capture) -> None:
    """Thirty commands, each on one line."""
    main([], {})
    lines = capsys.readouterr().out.splitlines()
    assert sum(line.startswith("  ") for line in lines) == 30
    assert len(lines) < 45
    assert max(map(len, lines)) < 80


def test_a_command_group_without_a_subcommand_is_a_usage_error(capsys: Capture) -> None:
    """`dray cluster` lists its commands, and runs none."""
    assert main(["cluster"], {}) == ExitCode.USAGE
    assert "\n  save-state " in capsys.readouterr().out
    for rest in (["nope"], ["up"], ["--nope", "cost"], ["--", "cost"], ["--host"]):
        assert main(["cluster", *rest], {}) == ExitCode.USAGE


def test_help_and_version_flags_print_the_same_as_their_commands(capsys: Capture) -> None:
    """`dray help`, `dray help up` and `dray --version` are what a newcomer tries."""
    for arguments, same in (
        (["help"], ["--help"]),
        (["help", "version"], ["version", "--help"]),
        (["--version"], ["version", "--client"]),
        (["-v", "--format", "json"], ["version", "--client", "--format", "json"]),
    ):
        shown = []
        for each in (arguments, same):
            with contextlib.suppress(SystemExit):
                main(each, {})
            shown.append(capsys.readouterr())
        assert shown[0] == shown[1]
        assert shown[0].out


@pytest.mark.parametrize(
    "arguments", [["secrets", "set", "shop/pw", "hunter2"], ["ps", "--password=hunter2"]]
)
def test_a_usage_error_does_not_repeat_a_password(arguments: list[str], capsys: Capture) -> None:
    """It would reach the log of a CI job."""
    assert main(arguments, {}) == ExitCode.USAGE
    error = capsys.readouterr().err
    assert ("(hidden)" in error, "hunter2" in error) == (True, False)


def test_dray_without_a_command_prints_help_and_exits_2(capsys: Capture) -> None:
    """`dray` alone shows what there is, and is no success."""
    assert main([], {}) == ExitCode.USAGE
    assert "commands:" in capsys.readouterr().out


@pytest.mark.parametrize(
    "arguments",
    [
        ["--parallel", "1", "up"],
        ["up", "-d", "--menu"],
        ["--dry-run", "exec", "web", "ls"],
        ["up", "--scale", "web"],
        ["versio"],
        ["star"],
        ["upgrad"],
        ["attach", "web"],
        ["-f", "compose.yaml", "aply"],
        ["-f", "compose.yaml"],
        ["-f"],
        ["-p", "shop", "--insecure"],
        ["-p", "shop", "--nope", "down"],
        ["-p", "shop", "--", "down"],
        ["apply"],
        ["help", "apply"],
        ["version", "--nope"],
        ["version", "--form", "json"],
        ["--host", "a:b", "version"],
        ["version", "--host", ""],
        ["version", "--host"],
    ],
    ids=" ".join,
)
def test_a_wrong_command_line_is_a_usage_error(
    capsys: Capture, arguments: list[str], check_text
) -> None:
    """What is wrong with the command line is one line on standard error, with status 2."""
    assert main(arguments, {}) == ExitCode.USAGE
    captured = capsys.readouterr()
    assert captured.err.count("\n") == 1
    check_text(captured.err.rstrip())
    assert captured.out == ""


def test_an_unknown_format_value_is_a_usage_error(capsys: Capture) -> None:
    """The rest of the line is worded by Python, by each release in another way."""
    assert main(["version", "--format", "xml"], {}) == ExitCode.USAGE
    assert "invalid choice: 'xml'" in capsys.readouterr().err


def test_compose_flags_are_accepted_before_or_after_the_command(
    tmp_path: Path, capsys: Capture
) -> None:
    """`-f`, `-p` and their like are taken on either side."""
    file = tmp_path / "shop.yaml"
    file.write_text("services: {web: {image: busybox}}")
    shown = []
    assert main(["-p", "shop", "version", "--client"], {}) == 0  # where it says nothing
    capsys.readouterr()
    before = ["-f", str(file), "-p", "shop"]
    for each in ([*before, "config"], ["config", f"--file={file}", "-pshop"], [*before, "convert"]):
        assert main(each, {}) == 0
        shown.append(capsys.readouterr().out)
    assert shown[0] == shown[1] == shown[2]
    assert "name: shop" in shown[0]
    parser = build_parser()
    for verb in ("logs", "ps", "up"):
        given, rest = parser.parse_known_args(expand_aliases(["-f", "shop.yaml", verb, "web"]))
        assert (given.files, given.services, rest) == (["shop.yaml"], ["web"], [])


@pytest.mark.parametrize(
    "arguments",
    [
        ["--insecure", "-f", "shop.yaml", "--host", "a:1", "up"],
        ["-f", "shop.yaml", "--host=a:1", "--insecure", "up"],
        ["--host", "a:1", "-f=shop.yaml", "up", "--insecure"],
    ],
    ids=" ".join,
)
def test_compose_and_dray_flags_mix_before_the_command(arguments: list[str]) -> None:
    """Those of `docker compose` and those of this program may stand in any order."""
    given, rest = build_parser().parse_known_args(expand_aliases(arguments))
    assert (given.verb, given.files, rest) == ("up", ["shop.yaml"], [])
    assert (given.host, given.insecure) == ("a:1", True)


@pytest.mark.parametrize(
    "arguments",
    [
        ["up", "-d", "--wait", "--wait-timeout", "60", "--quiet-pull", "-y", "--no-color"],
        ["up", "--remove-orphans", "--no-deps", "--scale", "web=3", "--scale", "db=1"],
        ["down", "--remove-orphans", "-v"],
        ["logs", "--no-color", "-f", "web"],
        ["ps", "-q", "web"],
        ["exec", "-T", "--index", "2", "web", "ls", "-d"],
    ],
    ids=" ".join,
)
def test_common_compose_flags_without_effect_are_accepted(arguments: list[str]) -> None:
    """What is so here anyway is taken as `docker compose` takes it."""
    given, rest = build_parser().parse_known_args(arguments)
    assert (given.verb, rest) == (arguments[0], [])
    if "--wait-timeout" in arguments:
        assert given.wait_timeout == 60


def test_common_options_work_before_and_after_the_command() -> None:
    """`--host` works on either side; the one after the verb wins."""
    assert main(["--host", "10.0.0.1", "version", "--client", "--host", "a:1,b:2"], {}) == 0
    assert main(["--insecure", "version", "--client"], {}) == 0


_FAILURES: list[tuple[BaseException, int, str]] = [
    (UsageError("bad", hint="see x"), 2, "dray: bad (see x)\n"),
    (InvalidRequest("no such service"), 1, "dray: no such service\n"),
    (Unavailable("no scheduler", hint="start one"), 1, "dray: no scheduler (start one)\n"),
    (DeadlineExceeded("not yet"), 4, "dray: not yet\n"),
    (InternalError("broken"), 1, "dray: broken\n"),
    (KeyboardInterrupt(), 130, "dray: interrupted\n"),
    (BrokenPipeError(), 141, ""),
    (OSError(28, "No space left on device", "/x"), 1, "dray: /x: No space left on device\n"),
]


def print_ends() -> None:
    """Run a verb into each failure and print the statuses and what was said, as JSON."""
    ends = []
    for error, _, _ in _FAILURES:
        with contextlib.redirect_stderr(io.StringIO()) as said:
            status = main(["version"], _Failing(error))
        ends.append([int(status), said.getvalue()])
    print(json.dumps(ends), file=sys.stderr)


def test_failures_end_with_their_status_and_no_traceback() -> None:
    """Each kind of failure has its status and one line; Ctrl-C and a closed pipe have theirs."""
    # A process of its own: some failures give up its standard output.
    code = "from tests.unit.cli.test_help_flags_and_exit_codes import print_ends; print_ends()"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert json.loads(done.stderr) == [[status, line] for _, status, line in _FAILURES]
    assert done.stdout == ""


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (FailedPrecondition("x"), ExitCode.REFUSED),
        (DeadlineExceeded("x"), ExitCode.TIMED_OUT),
        (UsageError("x"), ExitCode.USAGE),
        (DrayError("x"), ExitCode.REFUSED),
    ],
    ids=repr,
)
def test_each_error_maps_to_its_exit_code(error: DrayError, status: ExitCode) -> None:
    """What a failure means to a script follows from its code."""
    assert exit_code_of(error) is status


def test_exit_codes_keep_their_documented_numbers() -> None:
    """The numbers that scripts rely on do not move."""
    assert {code.name: code.value for code in ExitCode} == {
        "CONVERGED": 0,
        "REFUSED": 1,
        "USAGE": 2,
        "ROLLED_BACK": 3,
        "TIMED_OUT": 4,
        "INTERRUPTED": 130,
        "OUTPUT_CLOSED": 141,
    }


def _dray(*arguments: str, **options: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run(  # type: ignore[call-overload, no-any-return]
        [sys.executable, "-m", "dray.cli", *arguments], text=True, check=False, **options
    )


def test_a_closed_pipe_exits_silently() -> None:
    """When the reader has gone, nothing is said, and the status is that of SIGPIPE."""
    read_end, write_end = os.pipe()
    os.close(read_end)
    done = _dray("--version", stdout=write_end, stderr=subprocess.PIPE)
    os.close(write_end)
    assert (done.returncode, done.stderr) == (ExitCode.OUTPUT_CLOSED, "")


def test_a_failed_output_write_is_reported_with_a_failure_status() -> None:
    """When the output cannot be written, the status is not success."""
    with Path("/dev/full").open("w") as full:
        done = _dray("--version", stdout=full, stderr=subprocess.PIPE)
    assert done.returncode == ExitCode.REFUSED
    assert done.stderr == "dray: cannot write the output: No space left on device\n"


@pytest.mark.parametrize("verb", VERBS)
def test_every_command_module_has_arguments_run_and_help(verb: str) -> None:
    """Each verb's module has arguments and something to run, and a sentence for the help."""
    module = import_command(verb)
    assert callable(module.add_arguments)
    assert callable(module.run)
    assert module.__doc__
    assert module.__doc__.strip().endswith(".")


def test_every_module_in_cli_commands_belongs_to_a_registered_command() -> None:
    """No module of `dray.cli.commands` is unreachable."""
    folder = Path(importlib.import_module("dray.cli.commands").__path__[0])
    assert set(folder.rglob("[a-z]*.py")) == {Path(import_command(verb).__file__) for verb in VERBS}


def test_help_imports_no_heavy_modules() -> None:
    """The help needs neither rich nor gRPC, YAML, sockets or archivers: it has 150 ms."""
    code = (
        # What Python's own help imports, colours since 3.14, is not ours.
        "import argparse, sys; argparse.ArgumentParser().print_help()\n"
        "given = set(sys.modules); from dray.cli.app import main\n"
        "try:\n    main(['--help'], {})\n"
        "except SystemExit: pass\n"
        "heavy = {'rich', 'grpc', 'yaml', 'ssl', 'asyncio', 'shutil', 'inspect', 'dataclasses'}\n"
        "print('heavy:', sorted(heavy & set(sys.modules) - given))"
    )
    done = subprocess.run(
        [sys.executable, "-I", "-S", "-c", f"import sys; sys.path.insert(0, '.')\n{code}"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.endswith("heavy: []\n")


def test_piped_ps_imports_neither_rich_nor_compose() -> None:
    """Listing tasks into a pipe needs neither rich nor Compose, nor what containers are made of."""
    code = (
        "import sys; import dray.cli.base.connection\n"
        "from dray.cli.app import main; from dray.views import ListTasksResponse\n"
        "dray.cli.base.connection.call_cluster = lambda *_: ListTasksResponse()\n"
        "status = main(['ps', '-p', 'shop'], {})\n"
        "heavy = {'rich', 'yaml', 'dray.compose', 'dray.model.container', 'dray.model.node'}\n"
        "heavy |= {'docker', 'requests'}\n"
        "print(f'{status} heavy:', sorted(heavy & set(sys.modules)))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.startswith("REPLICA")
    assert done.stdout.endswith("0 heavy: []\n")


def test_repr_is_never_called_on_a_response(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody takes the `repr` of an answer, which for 2,000 tasks is as slow as the call."""

    class Answer:
        def __repr__(self) -> str:
            raise AssertionError("an answer was written out")

    @contextlib.asynccontextmanager
    async def connected(context: Context) -> AsyncIterator[Client]:
        async with Client([HostPort("127.0.0.1", 1)]) as client:
            yield client

    async def question(client: Client) -> Answer:
        return answer

    answer = Answer()
    monkeypatch.setattr(session, "open_client", connected)
    context = Context(CliSettings(), sys.stdout, sys.stderr)
    assert session.call_cluster(context, question) is answer


def test_output_is_utf8_and_undecodable_bytes_are_replaced(monkeypatch: pytest.MonkeyPatch) -> None:
    """The locale changes no value, and the name of a file fails no command."""
    written = io.BytesIO()
    stream = io.TextIOWrapper(written, encoding="ascii")
    monkeypatch.setattr(sys, "stdout", stream)
    main(["--version"], {})
    print("é\udcff", end="")
    stream.flush()
    assert written.getvalue().endswith("é?".encode())
