"""Scripts that use the old spelling of a command still work, and are told nothing about it."""

from __future__ import annotations

import json

import pytest

from dray.cli import app
from dray.cli.parser.aliases import expand_aliases
from dray.cli.parser.builder import build_parser
from dray.cli.parser.tree import NEW_SPELLING_BY_OLD
from tests.compatibility.public_api_surface import RELEASES

# Old spelling, new spelling, arguments. Only add to this list.
RENAMED = [
    ("upgrade", "cluster upgrade", "--rollback"),
    ("risks", "cluster risks", "-p shop --check"),
    ("cost", "cluster cost", "--format json"),
    ("rebalance", "cluster rebalance", "--apply"),
    ("failover", "cluster failover-delay", "--delay 30s"),
    ("network", "cluster network", "encrypt --off"),
    ("authority", "cluster ca", "replace --finish"),
    ("backup", "cluster save-state", "restore --keep 2"),
    ("restore", "cluster restore-state", "backup"),
    ("recover-admin", "cluster recover-admin", ""),
    ("recover-quorum", "cluster recover-quorum", "--yes"),
    ("backup-target save-cluster", "backup-target save-state", "save-cluster"),
    ("volume backups", "volume list-backups", "shop/backups"),
    ("volume recover", "volume failover", "recover --from backups"),
    ("ingress authority", "ingress root-cert", ""),
]
RECORDED = {name for path in RELEASES for name in json.loads((path / "commands.json").read_text())}


def parse(line):
    """Return all that the command gets to see of a command line."""
    return build_parser().parse_args(expand_aliases(line.split()))


def run(line, capsys):
    """Return the exit status and the output of a command line."""
    try:
        status = app.main(line.split(), {})
    except SystemExit as stop:
        status = stop.code
    return status, *capsys.readouterr()


def test_every_old_spelling_is_listed():
    """None can be dropped from the table, or added untested."""
    assert {old: new for old, new, _ in RENAMED} == NEW_SPELLING_BY_OLD


@pytest.mark.parametrize(("old", "new", "arguments"), RENAMED)
def test_old_and_new_spellings_parse_alike_and_print_the_same_help(old, new, arguments, capsys):
    """The command cannot tell them apart, wherever the global flags stand."""
    flags = "--context backup --insecure --host=127.0.0.1:1"
    expected = parse(f"{flags} {new} {arguments}")
    for spelling in (old, new):
        first, _, second = spelling.partition(" ")
        assert parse(f"{flags} {spelling} {arguments}") == expected
        assert parse(f"{first} {flags} {second} {arguments}") == expected
    assert (expected.context, capsys.readouterr()) == ("backup", ("", ""))
    for form in ("help {}", "{} --help", "{} --no-such-flag"):
        assert run(form.format(old), capsys) == run(form.format(new), capsys)


def test_arguments_named_like_a_deprecated_command_are_not_rewritten():
    """A file or a project may have the name of a command."""
    assert parse("backup restore").file == "restore"
    assert parse("volume recover recover").volume == "recover"
    assert parse("-p cost risks") == parse("-p cost cluster risks") == parse("risks -p cost")


def test_every_command_of_earlier_releases_still_prints_its_help(capsys):
    """Every command and action of the recorded releases is reached by its spelling of then."""
    for command in sorted(RECORDED):
        status, out, err = run(f"{command} --help", capsys)
        assert (status, out[:11], err) == (0, "usage: dray", ""), command
