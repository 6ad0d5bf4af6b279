"""Print a script that completes commands, flags and names in bash, zsh or fish."""

from __future__ import annotations

import argparse
from collections.abc import Mapping
from typing import Final

from dray.cli.base.context import Context
from dray.cli.base.daemon_launcher import DAEMON_ACTIONS
from dray.cli.base.exit_status import ExitCode
from dray.cli.parser.completion_candidates import (
    CANDIDATE_LISTERS_BY_KIND,
    kind_of_next_argument,
    list_candidates,
)
from dray.cli.parser.tree import PREFIXES, VERBS, list_verbs_after

EXAMPLES = {"source <(dray completion bash)": "enable completion in this shell"}

_BASH_TEMPLATE: Final = """\
_dray() {{
  local word=${{COMP_WORDS[COMP_CWORD]}} words=""
  if [ "$COMP_CWORD" -eq 1 ]; then
    words="{verbs}"
  elif [[ "$word" == -* ]]; then
    case "${{COMP_WORDS[*]:1}}" in
{options}
    esac
  else
    case "${{COMP_WORDS[*]:1:COMP_CWORD-1}}" in
{actions}
    esac
  fi
  if [ -z "$words" ] && [[ "$word" != -* ]]; then
    words=$("${{COMP_WORDS[0]}}" completion names "${{COMP_WORDS[@]:1:COMP_CWORD-1}}" 2>/dev/null)
  fi
  if [ -n "$words" ]; then
    mapfile -t COMPREPLY < <(compgen -W "$words" -- "$word")
  else
    mapfile -t COMPREPLY < <(compgen -f -- "$word")
  fi
}}
complete -F _dray dray
"""
_ZSH_TEMPLATE: Final = """\
#compdef dray
_dray() {{
  local -a verbs
  local found=""
  verbs=({described})
  if (( CURRENT == 2 )); then
    _describe 'command' verbs
    return
  elif [[ $words[CURRENT] == -* ]]; then
    case "${{words[2,-1]}}" in
{options}
    esac
  else
    case "${{words[2,CURRENT-1]}}" in
{actions}
    esac
  fi
  if [[ -z $found && $words[CURRENT] != -* ]]; then
    found=$($words[1] completion names ${{words[2,CURRENT-1]}} 2>/dev/null)
  fi
  if [[ -n $found ]]; then
    compadd -- ${{=found}}
  else
    _files
  fi
}}
if [[ $funcstack[1] == _dray ]]; then
  _dray "$@"  # zsh has loaded it from its completions directory
else
  compdef _dray dray
fi
"""
_FISH_VERB_TEMPLATE: Final = "complete -c dray -n __fish_use_subcommand -f -a {verb} -d '{text}'\n"
_FISH_ACTIONS_TEMPLATE: Final = (
    "complete -c dray -n '{seen}; "
    "and not __fish_seen_subcommand_from {actions}' -f -a '{actions}'\n"
)
_FISH_DYNAMIC_NAMES_RULE: Final = (
    "complete -c dray -n 'not __fish_use_subcommand' "
    "-a '(dray completion names (commandline -opc)[2..-1] 2>/dev/null)'\n"
)
_FISH_OPTION_TEMPLATE: Final = "complete -c dray -n '{seen}' -l {option}\n"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments."""
    parser.add_argument(
        "shell",
        choices=["bash", "zsh", "fish", "names", *CANDIDATE_LISTERS_BY_KIND],
        help="the shell; or, for its script, a kind of names, or the words typed so far",
    )
    parser.add_argument("words", nargs=argparse.REMAINDER, metavar="WORD …", help="with `names`")


def run(args: argparse.Namespace, context: Context) -> ExitCode:
    """Print the script, or names."""
    if args.shell == "names" or args.shell in CANDIDATE_LISTERS_BY_KIND:
        kind = kind_of_next_argument(args.words) if args.shell == "names" else args.shell
        context.out.writelines(f"{name}\n" for name in list_candidates(context, kind))
        return ExitCode.CONVERGED
    from dray.cli.parser.builder import build_verb_parser

    quoted = {verb: text.replace("'", "’") for verb, text in list_verbs_after("").items()}
    options: dict[str, list[str]] = {}
    actions = {"scheduler": list(DAEMON_ACTIONS)}
    actions |= {prefix: list(list_verbs_after(prefix)) for prefix in PREFIXES}
    for verb in VERBS:
        parser = build_verb_parser(verb)
        if parser.actions is not None:
            actions[verb] = list(parser.actions.choices)
            # Before the command's own options: the first matching pattern wins.
            options |= {
                f"{verb} {action}": _list_long_options(inner)
                for action, inner in parser.actions.choices.items()
            }
        options[verb] = _list_long_options(parser)
    if args.shell == "fish":
        context.out.write(_build_fish_script(quoted, actions, options))
        return ExitCode.CONVERGED
    name, form = ("words", _BASH_TEMPLATE) if args.shell == "bash" else ("found", _ZSH_TEMPLATE)
    cases = {
        "options": _shell_case_branches(name, "'{} '*", options),
        "actions": _shell_case_branches(name, "'{}'", actions),
    }
    described = " ".join(f"'{verb}:{text}'" for verb, text in quoted.items())
    text = form.format(verbs=" ".join(quoted), described=described, **cases)
    context.out.write(text)
    return ExitCode.CONVERGED


def _list_long_options(parser: argparse.ArgumentParser) -> list[str]:
    """Return the long options that a parser's help shows."""
    shown = (action for action in parser._actions if action.help != argparse.SUPPRESS)
    flags = (flag for action in shown for flag in action.option_strings)
    return sorted({flag.partition("=")[0] for flag in flags if flag.startswith("--")})


def _shell_case_branches(name: str, pattern: str, words_by_command: Mapping[str, list[str]]) -> str:
    """Return the branches that give a variable the words for each command."""
    return "\n".join(
        f'      {pattern.format(command)}) {name}="{" ".join(words)}" ;;'
        for command, words in words_by_command.items()
    )


def _fish_condition(command: str) -> str:
    return "; and ".join(f"__fish_seen_subcommand_from {word}" for word in command.split())


def _build_fish_script(
    texts: Mapping[str, str],
    actions: Mapping[str, list[str]],
    options: Mapping[str, list[str]],
) -> str:
    lines = [_FISH_VERB_TEMPLATE.format(verb=verb, text=text) for verb, text in texts.items()]
    for verb, words in actions.items():
        lines.append(
            _FISH_ACTIONS_TEMPLATE.format(seen=_fish_condition(verb), actions=" ".join(words))
        )
    lines.append(_FISH_DYNAMIC_NAMES_RULE)
    for key, flags in options.items():
        seen = _fish_condition(key)
        lines += [_FISH_OPTION_TEMPLATE.format(seen=seen, option=name[2:]) for name in flags]
    return "".join(lines)
