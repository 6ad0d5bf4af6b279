"""Each command and flag of Compose is compared in a scenario, or refused with its own hint."""

import functools
import json
import re

import pytest

from dray.cli.parser import aliases as spellings
from dray.cli.parser import builder, tree
from dray.cli.parser.foreign_command_hints import hint_for_unknown_flags, suggest_equivalent
from dray.errors import UsageError
from tests.differential.record_compose_flags import RECORDING
from tests.differential.scenario import load_scenarios

SURFACE = json.loads(RECORDING.read_text())
GLOBAL_FLAGS = {
    *spellings.TAKES_VALUE_BY_GLOBAL_FLAG,
    *spellings.TAKES_VALUE_BY_MOVED_FLAG,
    *spellings.LONG_FLAG_BY_SHORT,
}


def expand_steps(scenario):
    """Return the steps, with `bash FILE` replaced by the command that gets its arguments."""
    script = "\n".join(step.do for step in scenario.steps)
    for name, text in scenario.files.items():
        if wrapped := re.search(r'(compose .*)"\$@"', text):
            script = script.replace(f"bash {name} ", wrapped[1])
    return script


@functools.cache
def list_used_flags():
    """Return the (command, flag) pairs in the scenarios; the flag "" is the command itself."""
    script = "\n".join(map(expand_steps, load_scenarios()))
    used = set()
    for line in re.findall(r"\bcompose ([^|;&)\n]*)", script):
        command = ""
        for word in line.split():
            if not command and word in SURFACE:
                command = word
                used.add((command, ""))
            elif word.startswith("--"):
                used.add((command, word.partition("=")[0]))
            elif word.startswith("-"):
                used.update((command, f"-{letter}") for letter in word[1:])
        if "--dry-run" in line:  # one flag, on either side of the command
            used |= {("", "--dry-run"), (command, "--dry-run")}
    return used


@pytest.mark.parametrize("command", SURFACE)
def test_each_compose_command_and_flag_has_a_parity_scenario_or_a_hint(command):
    """One spelling of an accepted flag is enough for a scenario; each refused one needs a hint."""
    if command and command not in tree.VERBS:
        assert suggest_equivalent(command, ())[1]
        return
    if command == "export":  # dray's is the opposite of `dray import compose`
        with pytest.raises(UsageError) as refused:
            builder.build_verb_parser(command).parse_args(["-o", "web.tar", "web"])
        assert "dray cp" in refused.value.hint
        return
    used = {flag for verb, flag in list_used_flags() if verb == command}
    assert used
    accepted = (
        builder.build_verb_parser(command)._option_string_actions if command else GLOBAL_FLAGS
    )
    general_hint = hint_for_unknown_flags(command, ["--unknown"])
    faults = []
    for aliases in (entry.split(", ") for entry in SURFACE[command]):
        for flag in aliases:
            if flag in accepted and used.isdisjoint(aliases):
                faults.append(f"{flag} is in no scenario")
            if flag not in accepted and hint_for_unknown_flags(command, [flag]) == general_hint:
                faults.append(f"{flag} has no hint")
    assert not faults, "; ".join(faults)
