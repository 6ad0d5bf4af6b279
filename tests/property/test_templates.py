"""Whatever a template says, it is filled in or refused, within bounds."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from hypothesis import given
from hypothesis import strategies as st

from dray.templates.functions import OUTPUT_LENGTH_MAX
from dray.templates.swarm import (
    PlaceholderValues,
    TemplateProblem,
    ValueScope,
    expand_placeholders,
    value_scope,
)

VALUES: Final = PlaceholderValues("shop", "web", (("a", "1"),), 1, "t1", "n1", "node1")
PIECES: Final = (
    *(".Task.Slot", ".Task.ID", ".Node.Hostname", ".Service.Name", ".Service.Labels", ".", "$"),
    *("$x", ":=", "=", "|", ",", "(", ")", "if", "else", "end", "range", "with", "break"),
    *("eq", "ne", "and", "or", "not", "printf", "index", "slice", "len", "print", '"%s"', '"%5d"'),
    *('"1"', "1", "7", "-3", "true", "nil", "`a`", "'a'", "-", "/*", "*/"),
)
actions = st.lists(st.sampled_from(PIECES), max_size=6).map(
    lambda words: f"{{{{{' '.join(words)}}}}}"
)
templates = st.lists(actions | st.text(max_size=4), max_size=8).map("".join)


@given(templates | st.text())
def test_any_template_expands_within_the_length_limit_or_reports_a_problem(text: str) -> None:
    """Nothing else comes of it, and the result has a bound."""
    found = expand_placeholders(text, VALUES.root_value)
    assert isinstance(found, TemplateProblem) or len(found) <= OUTPUT_LENGTH_MAX
    if "{{" not in text:
        assert found == text


@given(templates)
def test_tasks_in_one_template_scope_get_the_same_text(text: str) -> None:
    """A volume's data is found again by the name that this promises."""
    other = replace(VALUES, task_id="t2", node_id="n2", node_name="node2")
    if value_scope(text) is ValueScope.TASK:
        return
    assert expand_placeholders(text, VALUES.root_value) == expand_placeholders(
        text, other.root_value
    )
    if value_scope(text) is ValueScope.SERVICE:
        assert expand_placeholders(text, VALUES.root_value) == expand_placeholders(
            text, replace(other, slot=2).root_value
        )
