"""Every command has usage examples, and every example is a valid command line."""

from __future__ import annotations

import shlex

import pytest

from dray.cli.app import main
from dray.cli.parser.aliases import join_verb_words
from dray.cli.parser.builder import build_parser, build_verb_parser, list_examples
from dray.cli.parser.tree import VERB_HELP_GROUPS, VERBS

SHELL_OPERATORS = frozenset("()<>|;&")
COMMANDS = [
    f"{verb} {action}".strip()
    for verb in VERBS
    for action in getattr(build_verb_parser(verb).actions, "choices", [""])
]
EXAMPLES = {command: list_examples(command) for command in COMMANDS}
# These pass `--help` on to the daemon's own parser.
PASSED_THROUGH = ("node run", "node config", "node doctor")


def dray_arguments(line: str) -> list[str]:
    """Return the arguments that a shell would pass to `dray` for a command line."""
    lexer = shlex.shlex(line, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    words = list(lexer)
    words = words[words.index("dray") + 1 :]
    operators = (index for index, word in enumerate(words) if set(word) <= SHELL_OPERATORS)
    return words[: next(operators, len(words))]


def test_every_command_and_action_has_examples() -> None:
    """No command lacks examples, and no example belongs to a command that is gone."""
    assert sorted(name for name, examples in EXAMPLES.items() if examples) == sorted(COMMANDS)
    listed = [line for examples in EXAMPLES.values() for line in examples]
    listed.append("dray web --port 7480")  # without an action, `web` is a command of its own
    assert sorted(listed) == sorted(line for verb in VERBS for line in list_examples(verb))


@pytest.mark.parametrize("command", EXAMPLES)
def test_every_usage_example_parses(command: str) -> None:
    """The real parser accepts each example, as the command that it is listed under."""
    verb, *action = join_verb_words(command.split())
    for line in EXAMPLES[command]:
        parsed, unknown = build_parser().parse_known_args(dray_arguments(line))
        assert (parsed.verb, unknown) == (verb, []), line
        assert not action or action[0] in vars(parsed).values(), line


@pytest.mark.parametrize("command", sorted({*VERBS, *COMMANDS} - {*PASSED_THROUGH}))
def test_help_ends_with_the_examples(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Examples are not wrapped, so that they can be copied."""
    with pytest.raises(SystemExit):
        main([*command.split(), "--help"], {})
    lines = capsys.readouterr().out.partition("\nexamples:\n")[2].splitlines()
    assert lines
    assert [line.strip() for line in lines[1::2]] == list(list_examples(command))


def test_help_lists_each_command_once_in_its_group(capsys: pytest.CaptureFixture[str]) -> None:
    """`dray help --all` has a section per group."""
    with pytest.raises(SystemExit):
        main(["help", "--all"], {})
    sections = capsys.readouterr().out.split("\n\n")
    for title, verbs in VERB_HELP_GROUPS.items():
        (section,) = [text for text in sections if text.startswith(f"{title.lower()} commands:")]
        listed = " ".join(section.partition("\n")[2].split())
        assert listed == " ".join(f"{verb} {summary}" for verb, summary in verbs.items())
    assert sum(map(len, VERB_HELP_GROUPS.values())) == len(VERBS)
