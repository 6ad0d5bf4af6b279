"""A shell that sources the script completes verbs, actions and options."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from dray.cli.app import main
from dray.cli.parser import completion_candidates
from dray.cli.parser.builder import build_verb_parser
from dray.cli.parser.completion_candidates import kind_of_next_argument
from dray.cli.parser.tree import VERBS
from dray.errors import Unavailable


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_every_verb_and_option_is_in_the_script(
    capsys: pytest.CaptureFixture[str], shell: str
) -> None:
    """They come from the verbs themselves, so none can be forgotten."""
    assert main(["completion", shell], {}) == 0
    script = capsys.readouterr().out
    assert all(word in script for verb in VERBS for word in verb.split())
    for option in ("detach", "dry-run", "remove-orphans", "no-log-prefix"):
        assert option in script
    assert "--timeout DURATION" in build_verb_parser("up").format_help()
    for action in ("orphans", "rotate-key", "doctor"):
        assert action in script


def _completed(script: str, *words: str) -> list[str]:
    """Return what bash proposes for the last of the words behind `dray`."""
    ask = f'{script}\nCOMP_WORDS=(dray "$@"); COMP_CWORD=$#; _dray; echo "${{COMPREPLY[*]}}"'
    done = subprocess.run(["bash", "-c", ask, "-", *words], capture_output=True, text=True)
    assert done.stderr == ""
    return done.stdout.split()


def test_bash_proposes_verbs_actions_and_their_options(
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The script does in bash what its reader expects of it."""
    assert main(["completion", "bash"], {}) == 0
    script = capsys.readouterr().out
    for words, proposed in (
        (("e",), "exec explain events export"),
        (
            ("down", "-"),
            "--context --detach --env-file --file --help --host --insecure --profile"
            " --project-directory --project-name --remove-orphans --rmi --stop-timeout"
            " --timeout --volumes",
        ),
        (("node", "o"), "orphans"),
        (("node", "orphans", "--"), "--format --help --remove"),
        (("node", "--"), "--context --help --host --insecure"),
        (("u",), "up unpause ui user"),
        (("cluster", "rec"), "recover-admin recover-quorum"),
        (("cluster", "ca", ""), "show replace"),
        (("cluster", "ca", "replace", "--fi"), "--finish"),
        (("volume", "re"), "restore"),
        (("scheduler", ""), "run config"),
    ):
        assert _completed(script, *words) == proposed.split(), words


def test_completion_omits_names_that_bash_would_execute(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Bash would run what stands in them when somebody presses Tab."""
    found = ["shop/data", "$(date)", "a b", "`date`", "n1.example"]
    monkeypatch.setitem(completion_candidates.CANDIDATE_LISTERS_BY_KIND, "volumes", lambda _: found)  # type: ignore[arg-type]
    assert main(["completion", "volumes"], {}) == 0
    assert capsys.readouterr().out.split("\n") == ["n1.example", "shop/data", ""]


def test_bash_completion_gets_names_from_dray(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Of the command itself, which gets all words before; files only where there are none."""
    assert main(["completion", "bash"], {}) == 0
    script = capsys.readouterr().out
    program = tmp_path / "dray"
    program.write_text('#!/bin/sh\n[ "$4" = -f ] || echo "$@"\n')
    program.chmod(0o755)
    script = script.replace('"${COMP_WORDS[0]}"', str(program))
    asked = ["completion", "names", "node", "drain"]
    assert _completed(script, "node", "drain", "") == asked
    assert _completed(script, "up", "-f", str(program)) == [str(program)]


@pytest.mark.parametrize(
    ("line", "kind"),
    [
        ("logs", "tasks"),
        ("logs -f", "tasks"),
        ("logs --tail 5 web", "tasks"),
        ("logs -p", "projects"),
        ("up", "services"),
        ("up -f", ""),
        ("restart", "services"),
        ("exec web", ""),
        ("node drain", "nodes"),
        ("node", ""),
        ("cluster", ""),
        ("cluster risks -p", "projects"),
        ("volume backup", "volumes"),
        ("volume backup shop/data", ""),
        ("volume ls --node", "nodes"),
        ("system prune", "nodes"),
        ("images", "nodes"),
        ("ps --context", "contexts"),
        ("", ""),
    ],
)
def test_the_kind_of_name_to_complete_depends_on_the_command_line(line: str, kind: str) -> None:
    """Each command's parser says it, so that new commands are completed as well."""
    assert kind_of_next_argument(line.split()) == kind


def test_service_names_complete_from_the_compose_file_without_a_cluster(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """Somebody waits for what Tab brings: without an answer there are no numbers of replicas."""

    def unanswered(*_: object) -> None:
        raise Unavailable("the cluster does not answer in time")

    monkeypatch.setattr(completion_candidates, "_query_cluster", unanswered)
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").write_text("services: {web: {image: a}, db: {image: b}}")
    assert main(["completion", "names", "logs"], {}) == 0
    assert capsys.readouterr().out == "db\nweb\n"
