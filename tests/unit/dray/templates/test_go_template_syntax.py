"""Templates are filled in as Go's `text/template` does it, and refused with the cause."""

from __future__ import annotations

from typing import Final

import pytest

from dray.templates.functions import OUTPUT_LENGTH_MAX, StructValue
from dray.templates.swarm import TemplateProblem, expand_placeholders

GIVEN: Final = StructValue(
    Node=StructValue(Hostname="n1", Platform=StructValue(OS="linux")),
    Service=StructValue(Name="shop_web", Labels={"tier": "front", "a.b": "1", "empty": ""}),
    Task=StructValue(Slot="2", ID="abcdefghij"),
)
# What Go 1.26 makes of the same texts and values.
FILLED: Final = {
    "plain": "plain",
    "}} {": "}} {",
    "a-{{.Task.Slot}}-{{ .Node.Hostname }}": "a-2-n1",
    "{{.Node.Platform.OS}}": "linux",
    "{{$.Task.Slot}}": "2",
    '{{index .Service.Labels "a.b"}}': "1",
    '{{index .Service.Labels "none"}}|': "|",
    "{{.Service.Labels.tier}}": "front",
    "{{.Service.Labels}}": "map[a.b:1 empty: tier:front]",
    '{{if eq .Task.Slot "1"}}first{{else}}other{{end}}': "other",
    '{{if eq .Task.Slot "1"}}1{{else if eq .Task.Slot "2"}}2{{else}}3{{end}}.': "2.",
    '{{if and (eq .Task.Slot "2") (ne .Node.Hostname "n2")}}yes{{end}}': "yes",
    '{{if or (eq .Task.Slot "7") (eq .Task.Slot "1" "2")}}yes{{end}}': "yes",
    '{{if not (eq .Task.Slot "2")}}a{{else}}b{{end}}': "b",
    '{{or "" "x" "y"}}{{and "x" "" "y"}}|{{and "a" "b"}}': "x|b",
    '{{or "x" (index "" 5)}}': "x",
    "{{if .Service.Labels.empty}}a{{end}}|{{if .Node}}b{{end}}": "|b",
    '{{printf "%s-%s" .Service.Name .Task.Slot}}': "shop_web-2",
    '{{printf "%.4s" .Task.ID}}|{{printf "%5s|%-5s|" "a" "b"}}': "abcd|    a|b    |",
    '{{printf "%03d %x %X %o %b %+d" 7 255 255 8 5 3}}': "007 ff FF 10 101 +3",
    '{{printf "%q %v %v %t %% %x" "a\\"b\\n" 1 true false "hi"}}': '"a\\"b\\n" 1 true false % 6869',
    "{{slice .Task.ID 0 3}}{{slice .Task.ID 8}}": "abcij",
    '{{len .Task.ID}} {{len "é"}} {{index "ab" 1}}': "10 2 98",
    '{{print "a" 1 2 "b" "c" true}}|{{println "a" 1}}': "a1 2b" "ctrue|a 1\n",
    '{{.Task.Slot | printf "%s-%s" "x"}}': "x-2",
    '{{"a" | print | printf "%s!"}}': "a!",
    '{{html "<a> & \\"b\\" \'"}}': "&lt;a&gt; &amp; &#34;b&#34; &#39;",
    '{{urlquery "a b/é~"}}': "a+b%2F%C3%A9~",
    "a  {{- .Task.Slot -}}  b": "a2b",
    "a {{- /* says why */ -}} b {{/* and\nwhy */}}c": "ab c",
    "{{with .Node}}{{.Hostname}} {{$.Task.Slot}}{{end}}": "n1 2",
    "{{with .Service.Labels.empty}}a{{else}}{{.Task.Slot}}{{end}}": "2",
    "{{range .Service.Labels}}<{{.}}>{{end}}": "<1><><front>",
    "{{range $k, $v := .Service.Labels}}{{$k}}={{$v}},{{end}}": "a.b=1,empty=,tier=front,",
    "{{range $k, $v := .Service.Labels}}{{if $v}}{{$k}}{{break}}{{end}}{{end}}": "a.b",
    "{{range $v := .Service.Labels}}{{if $v}}{{continue}}{{end}}e{{end}}": "e",
    '{{$x := "a"}}{{if true}}{{$x = "b"}}{{end}}{{$x}}': "b",
    '{{$x := "a"}}{{if true}}{{$x := "b"}}{{$x}}{{end}}{{$x}}': "ba",
    "{{(index .Service.Labels `tier`)}}{{(.Node).Hostname}}": "frontn1",
    "{{`{{.Names}}`}}": "{{.Names}}",
    '{{"{{"}}.Names}}': "{{.Names}}",
    r'{{"\x41\u00e9\101\t"}}{{0x1F}}{{017}}{{1_000}}{{-3}}': "AéA\t31151000-3",
    "{{'a'}} {{lt 1 2}} {{ge \"b\" \"a\"}} {{le 2 2}} {{gt 1 2}}": "97 true true true false",
    "{{true}}": "true",
    "{{\n.Task.Slot\n}}": "2",
}  # fmt: skip
REFUSED: Final = {
    "unknown field": "{{.Node.Hostnme}}",
    "unknown group": "{{.Host}}",
    "field of a text": "{{.Task.Slot.x}}",
    "unknown field in a branch that is not taken": '{{if eq .Task.Slot "1"}}{{.Task.Nme}}{{end}}',
    "unknown label": "{{.Service.Labels.none}}",
    "unknown function": "{{upper .Task.Slot}}",
    "unknown variable": "{{$x}}",
    "several fields": "{{.Node}}",
    "not closed": "a {{.Task.Slot",
    "no end": "{{if .Task.Slot}}a",
    "end too many": "a{{end}}",
    "else too many": "{{if true}}{{else}}{{else}}{{end}}",
    "empty": "{{}}",
    "no value": "{{if}}{{end}}",
    "nil": "{{nil}}",
    "sign": "{{.Task.Slot + 1}}",
    "parenthesis": "{{(eq 1 1}}",
    "parenthesis too many": "{{eq 1 1)}}",
    "text first": '{{"a" .Task.Slot}}',
    "text behind a pipe": '{{.Task.Slot | "a"}}',
    "number and text": "{{if eq .Task.Slot 1}}{{end}}",
    "order of a group": "{{lt .Node .Node}}",
    "number for text": '{{printf "%d" .Task.Slot}}',
    "value missing": '{{printf "%s"}}',
    "value too many": '{{printf "%s" "a" "b"}}',
    "verb": '{{printf "%y" "a"}}',
    "index": '{{index "abc" 7}}',
    "fraction": "{{1.5}}",
    "escape": r'{{"\z"}}',
    "define": '{{define "a"}}{{end}}',
    "break": "{{break}}",
    "range over text": "{{range .Task.Slot}}{{end}}",
    "line": "first\nsecond {{.Task.Slt}}\n",
    "too deep": "{{" + "(" * 60 + "1" + ")" * 60 + "}}",
    "blocks too deep": "{{if true}}" * 60 + "{{end}}" * 60,
    "too long": f"{{{{$x := `{'x' * 4096}`}}}}"
    + "{{$x = print $x $x}}" * 9,
    "too much work": "{{range 4000}}{{range 4000}}{{end}}{{end}}",
    "too wide": '{{printf "%99999s" "a"}}',
}  # fmt: skip


@pytest.mark.parametrize("text", FILLED)
def test_a_template_is_filled_in_as_go_does_it(text: str) -> None:
    """Values, functions, conditions, variables, ranges, trim markers and comments."""
    assert expand_placeholders(text, GIVEN) == FILLED[text]


@pytest.mark.parametrize("text", REFUSED.values(), ids=REFUSED)
def test_a_template_error_names_the_action_and_a_fix(text: str, check_text) -> None:
    """The message begins with the action, and says what to write if that is known."""
    found = expand_placeholders(text, GIVEN)
    assert isinstance(found, TemplateProblem)
    check_text(str(found))


def test_a_custom_function_is_available_only_in_the_call_that_passes_it() -> None:
    """They are known nowhere else."""
    assert expand_placeholders('{{env "A"}}', GIVEN, {"env": lambda name: f"<{name}>"}) == "<A>"
    assert isinstance(expand_placeholders('{{env "A"}}', GIVEN), TemplateProblem)


def test_template_output_length_is_limited() -> None:
    """As long as it may be is not too long."""
    text = "{{/**/}}" + "x" * OUTPUT_LENGTH_MAX
    assert expand_placeholders(text, GIVEN) == "x" * OUTPUT_LENGTH_MAX
    assert isinstance(expand_placeholders(f"{text}x", GIVEN), TemplateProblem)
