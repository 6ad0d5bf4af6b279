"""Lays out the TUI: renders the session into exactly as many lines as the terminal has."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import zip_longest
from typing import Final

from dray.cli.dashboard.core.details import detail_lines, details_title
from dray.cli.dashboard.core.graph_page import GraphPage
from dray.cli.dashboard.core.list_pages import ListRow, node_tone
from dray.cli.dashboard.core.page_locations import TABS, PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage, TextLine, TextPage
from dray.cli.dashboard.core.styled_text import (
    Line,
    Span,
    Tone,
    display_width,
    pad_or_truncate,
    single_span_line,
    strip_control_characters,
    truncate,
    wrap_words,
)
from dray.cli.tui.core.graph_lines import draw_graph_page
from dray.cli.tui.core.input_handling import Session
from dray.cli.tui.core.key_bindings import (
    COMMANDS,
    find_commands,
    is_available_on,
    key_display_name,
)
from dray.cli.tui.core.state import Command, Prompt
from dray.cli.tui.core.verdict import summarize_health
from dray.cli.views.text import (
    format_condition,
    format_cpu_millis,
    format_timestamp,
    get_current_usage,
)
from dray.response_warnings import label_warning
from dray.units import format_size
from dray.views.text import pluralize

TERMINAL_WIDTH_FOR_SIDE_PANE_MIN: Final = (
    150  # from this width, details are beside the list, not below it
)
DETAILS_WIDTH_MAX: Final = 90  # columns of details
TERMINAL_HEIGHT_FOR_DETAILS_MIN: Final = 14  # lines; a shorter terminal shows no details
COLUMN_GAP: Final = "  "
LAST_COLUMN_WIDTH_MIN: Final = 24  # the least useful width of the last column
WRAPPED_LINES_MAX: Final = 4  # of one row; the details pane has the rest
NODE_LIST_HEIGHT_DIVISOR: Final = 3  # nodes get 1/N of the usage page's lines
_EMPTY_COLUMN_DROP_PRIORITY: Final = 100  # above that of any column

_ROW_NOUN_BY_PAGE: Final = {
    PageKind.USE: "task",
    PageKind.HISTORY: "revision",
    PageKind.DIFF: "difference",
}
_PAGES_WITH_SUBJECT: Final = frozenset(
    {
        PageKind.LOGS,
        PageKind.EXPLAIN,
        PageKind.HISTORY,
        PageKind.GRAPHS,
        PageKind.EVENTS,
        PageKind.SECRETS,
    }
)
_LOG_SOURCE_TONES: Final = (Tone.SERIES_1, Tone.SERIES_2, Tone.SERIES_3, Tone.SERIES_4)
_PAGES_WITHOUT_DETAILS: Final = (PageKind.VALUES, PageKind.SECRETS, PageKind.HISTORY)


def render_frame(session: Session, width: int, height: int, now_s: float) -> list[Line]:
    """Render the session into the terminal's lines.

    Args:
        session: The UI state; its page's height is updated.
        height: The terminal's height, and the number of lines returned.
        now_s: The wall clock.
    """
    footer = [*_warning_lines(session, width, height // 2), *_footer_lines(session, width, now_s)]
    header = [
        _verdict_line(session, width, now_s),
        _tab_bar(session, width),
        _breadcrumbs(session, width),
    ]
    body_height = max(1, height - len(header) - len(footer))
    if session.confirmation is not None:
        confirmation = _confirmation_lines(session, width)[: max(2, body_height - 2)]
        body = _page_lines(session, width, body_height - len(confirmation), now_s) + confirmation
    else:
        body = _page_with_details(session, width, body_height, now_s)
    around = [line.fit_to_width(width) for line in (*header, *footer)]
    lines = [*around[: len(header)], *body, *around[len(header) :]][:height]
    return [line if line.text.isprintable() else _strip_line(line, width) for line in lines]


def _strip_line(line: Line, width: int) -> Line:
    spans = (span._replace(text=strip_control_characters(span.text)) for span in line.spans)
    return line._replace(spans=tuple(spans)).fit_to_width(width)


# --- header ---


def _verdict_line(session: Session, width: int, now_s: float) -> Line:
    """Return whether all is well, with the key that says more, or the count of ready nodes."""
    right: Sequence[Span] = ()
    if session.problems and session.page.location.kind is not PageKind.PROBLEMS:
        key = _primary_key_name(find_commands("problems")[0])
        right = _key_hint_spans(key, "problems", "problems")[:2]
    elif session.cluster.has_snapshot:
        nodes = session.cluster.displayed.nodes.values()
        healthy = sum(node_tone(node) is Tone.GOOD for node in nodes)
        tone = Tone.DIM if healthy == len(nodes) else Tone.WARNING
        right = (Span(f"{healthy}/{len(nodes)} nodes", tone, "nodes"),)
    left = (Span(" "), summarize_health(session, now_s))
    return _align_left_and_right(left, (Span(COLUMN_GAP), *right), width)


def _tab_bar(session: Session, width: int) -> Line:
    """Return the tabs that fit, among them the current one; "…" stands for the others."""
    current = session.page_stack[0].location.kind
    kinds = list(TABS)
    tabs = [
        (
            Span(str(number % 10), Tone.KEY_HINT, kind.value),
            Span(" ", Tone.PLAIN, kind.value),
            Span(kind.value, Tone.ACTIVE if kind is current else Tone.PLAIN, kind.value),
            Span(COLUMN_GAP),
        )
        for number, kind in enumerate(kinds, start=1)
    ]

    def draw(first: int, end: int) -> Line:
        before = (Span("… ", Tone.DIM, kinds[first - 1].value),) if first else ()
        after = (Span("…", Tone.DIM, kinds[end].value),) if end < len(kinds) else ()
        spans = [span for tab in tabs[first:end] for span in tab]
        return Line((Span(" "), *before, *spans, *after))

    first, end = 0, len(kinds)
    at = kinds.index(current) if current in kinds else 0
    while len(draw(first, end).text.rstrip()) > width and end - first > 1:
        first, end = (first, end - 1) if end - 1 > at else (first + 1, end)
    return draw(first, end)


def _breadcrumbs(session: Session, width: int) -> Line:
    """Return the breadcrumb line, with the page's filter and counts on the right."""
    right = _filter_and_count_spans(session)
    available = width - 2 - sum(display_width(span.text) for span in right)
    last = len(session.page_stack) - 1
    spans = [Span(_breadcrumb_text(session.page.location), Tone.STRONG)]
    for at in range(last - 1, -1, -1):  # the current page has priority over its ancestors
        crumb = _breadcrumb_text(session.page_stack[at].location)
        free_width = available - sum(display_width(span.text) for span in spans) - len(" / … / ")
        if display_width(crumb) > free_width:
            spans[:0] = [Span("…", Tone.DIM, f"back {last - at}"), Span(" / ", Tone.DIM)]
            break
        spans[:0] = [Span(crumb, Tone.DIM, f"back {last - at}"), Span(" / ", Tone.DIM)]
    return _align_left_and_right([Span(" "), *spans], right, width)


def _breadcrumb_text(location: PageLocation) -> str:
    match location.kind:
        case PageKind.SERVICES if location.project:
            return location.project
        case PageKind.TASKS if location.services:
            return ", ".join(location.services)
        case PageKind.TASKS if location.node:
            return location.node
        case PageKind.VALUES:
            return f"values of {location.object_key}"
        case PageKind.DIFF:
            return f"changes of revision {location.revision}"
        case PageKind.LOGS if location.is_previous:
            return f"previous logs of {location.subject}"
        case kind if location.subject and kind in _PAGES_WITH_SUBJECT:
            return f"{kind.value} of {location.subject}"
        case _:
            return str(location.kind.value)


def _filter_and_count_spans(session: Session) -> list[Span]:
    page = session.page
    spans = []
    if page.filter_text:
        spans.append(Span(f"filter: {page.filter_text}", Tone.ACTIVE, "filter"))
    if isinstance(page, ListPage):
        noun = _ROW_NOUN_BY_PAGE.get(page.location.kind, page.location.kind.value.removesuffix("s"))
        if page.marked_keys:
            spans.append(Span(f"{len(page.marked_keys)} marked", Tone.ACTIVE))
        shown = f"{len(page.entries)} of " if page.filter_text else ""
        if session.cluster.has_snapshot and not page.is_loading:
            spans.append(Span(f"{shown}{pluralize(page.unfiltered_count, noun)}", Tone.DIM))
    elif page.location.kind is PageKind.LOGS:
        assert isinstance(page, TextPage)
        state = "following" if page.is_following else "paused; End follows"
        state = "ended" if page.location.is_previous else state
        if page.log_search:
            spans.append(Span(f"search: {page.log_search}", Tone.ACTIVE, "search"))
        if page.is_log_page:
            first_ns = next((text.unix_ns for text in page.lines if text.unix_ns), 0)
            sides = zip(("{ older", "} newer"), page.log_edges_unix_ns, strict=True)
            start = f"from {format_timestamp(first_ns / 1e9)}" if first_ns else "not following"
            state = ", ".join((start, *(key for key, unix_ns in sides if unix_ns)))
        spans.append(Span(f"{pluralize(len(page.lines), 'line')}, {state}", Tone.DIM))
    return [part for span in spans for part in (Span(COLUMN_GAP), span)][1:]


def _align_left_and_right(left: Sequence[Span], right: Sequence[Span], width: int) -> Line:
    """Return a line with something at each end; the left one is cut first."""
    right_width = sum(display_width(span.text) for span in right) + 1
    available = width - right_width
    spans: list[Span] = []
    for span in left:
        text = truncate(span.text, available)
        spans.append(span._replace(text=text))
        available -= display_width(text)
        if text != span.text:
            break
    return Line((*spans, Span(" " * max(0, available)), *right, Span(" ")))


# --- footer ---


def _warning_lines(session: Session, width: int, rows_max: int) -> list[Line]:
    """Return the warnings of the last responses, in full as far as they fit."""
    groups = (*session.response_warnings.values(), session.page.warnings)
    warnings = dict.fromkeys(label_warning(warning) for group in groups for warning in group)
    rows = [part for warning in warnings for part in wrap_words(warning, width - 2)]
    if len(rows) > max(1, rows_max):
        del rows[max(1, rows_max) - 1 :]
        rows.append(f"… {pluralize(len(warnings), 'warning')} in all; a larger window shows more")
    return [single_span_line(f" {row}", width, Tone.WARNING) for row in rows]


def _footer_lines(session: Session, width: int, now_s: float) -> list[Line]:
    """Return the footer: notices, then the key hints or the prompt."""
    lines = []
    if warning := session.cluster.staleness_warning(now_s):
        lines.append(single_span_line(f" {warning}", width, Tone.WARNING))
    if session.page.notice:
        lines.append(single_span_line(f" {session.page.notice}", width, Tone.WARNING))
    if session.status_message:
        lines.append(
            single_span_line(
                f" {session.status_message}",
                width,
                Tone.BAD if session.is_status_error else Tone.GOOD,
            )
        )
    if session.confirmation is not None:
        keys = (("y", "yes"), ("n", "no"))
        spans = [part for key, text in keys for part in _key_hint_spans(key, text, key)]
        lines.append(Line((Span(" "), *spans)))
    elif session.prompt is not None:
        lines.append(_prompt_line(session.prompt, session.page.location.kind, width))
    else:
        lines.append(_key_hints_line(session.page.location.kind, width))
    return lines


def _prompt_line(prompt: Prompt, kind: PageKind, width: int) -> Line:
    is_command = prompt.command.name == "command"
    label = ":" if is_command else f"{prompt.command.prompt_label}: "
    typed = Span(prompt.text, Tone.CURSOR if prompt.is_default_text else Tone.PLAIN)
    spans = [Span(f" {label}", Tone.KEY_HINT), typed, Span(" ", Tone.CURSOR)]
    if is_command and " " not in prompt.text:
        commands = [
            command for command in find_commands(prompt.text) if is_available_on(command, kind)
        ]
        names = "  ".join(command.name for command in commands)
        left = width - 5 - len(prompt.text)
        spans.append(Span(f"  {truncate(names, left)}", Tone.DIM))
    return Line(tuple(spans))


def _key_hint_spans(key: str, text: str, command: str) -> tuple[Span, ...]:
    return Span(key, Tone.KEY_HINT, command), Span(f" {text}", Tone.DIM, command), Span(COLUMN_GAP)


def _key_hints_line(kind: PageKind, width: int) -> Line:
    """Return as many of a page's key hints as fit, always ending with the help key."""
    last = _key_hint_spans("?", "help", "help")
    available = width - 1 - sum(len(span.text) for span in last)
    spans: list[Span] = [Span(" ")]
    for command in COMMANDS:
        if command.footer_label and is_available_on(command, kind):
            hint = _key_hint_spans(_primary_key_name(command), command.footer_label, command.name)
            available -= sum(len(span.text) for span in hint)
            if available < 0:
                break
            spans += hint
    return Line((*spans, *last))


def _primary_key_name(command: Command) -> str:
    return key_display_name(command.keys.split()[0])


def _confirmation_lines(session: Session, width: int) -> list[Line]:
    question = session.confirmation
    assert question is not None
    lines = [_horizontal_rule(question.title, width, Tone.STRONG)]
    lines += [
        single_span_line(f" {part}", width)
        for text in question.detail_lines
        for part in wrap_words(text, width - 2)
    ]
    return lines


def _horizontal_rule(title: str, width: int, tone: Tone = Tone.DIM, command: str = "") -> Line:
    """Return a horizontal rule with a heading, and optionally a key hint at its end."""
    key = (
        _key_hint_spans(_primary_key_name(find_commands(command)[0]), command, command)[:2]
        if command
        else ()
    )
    end = (Span(" "), *key, Span(" ─", Tone.DIM)) if key else ()
    width -= sum(len(span.text) for span in end)
    title = truncate(title, width - 6)
    rest = "─" * max(0, width - display_width(title) - 4)
    return Line((Span("── ", Tone.DIM), Span(title, tone), Span(f" {rest}", Tone.DIM), *end))


# --- body ---


def _page_with_details(session: Session, width: int, height: int, now_s: float) -> list[Line]:
    page = session.page
    selected = page.selected if isinstance(page, ListPage) else None
    if (
        selected is None
        or height < TERMINAL_HEIGHT_FOR_DETAILS_MIN
        or page.location.kind in _PAGES_WITHOUT_DETAILS
    ):
        return _page_lines(session, width, height, now_s)
    if width >= TERMINAL_WIDTH_FOR_SIDE_PANE_MIN:
        beside = min(DETAILS_WIDTH_MAX, width * 2 // 5)
        lines = _details_pane_lines(session, selected, beside - 1, height, now_s)
        shown = _page_lines(session, width - beside - 2, height, now_s)
        bar = Span(" │ ", Tone.DIM)
        return [
            line._replace(spans=(*line.spans, bar, *other.spans))
            for line, other in zip(shown, lines, strict=True)
        ]
    below = _details_pane_lines(session, selected, width - 2, max(5, height * 2 // 5), now_s)
    while len(below) > 3 and not below[-1].spans:
        below.pop()
    title = details_title(selected, page.location.kind)
    shown = _page_lines(session, width, height - len(below), now_s)
    indent = Span(" ")
    inside = [line._replace(spans=(indent, *line.spans)) for line in below[1:]]
    more = "graphs" if selected.usage is not None else ""
    return [*shown, _horizontal_rule(title, width, Tone.STRONG, more), *inside]


def _details_pane_lines(
    session: Session, selected: ListRow, width: int, height: int, now_s: float
) -> list[Line]:
    """Return `height` lines about the selected entry, its title first."""
    page, kind = session.page, session.page.location.kind
    lines = [single_span_line(details_title(selected, kind), width, Tone.STRONG)]
    shown = session.cluster.displayed
    titles = [column.title for column in page.columns] if isinstance(page, ListPage) else []
    lines += detail_lines(
        selected, kind, shown, session.usage_samples, titles, width=width, now_s=now_s
    )
    explanation = session.explanation
    if explanation.service is not None and explanation.service == session.service_to_explain():
        above = " ".join(line.text for line in lines)
        further = [
            text for text in explanation.lines if (text.partition(": ")[2] or text) not in above
        ]
        lines += [Line((Span(part),)) for text in further for part in wrap_words(text, width)]
    if len(lines) > height:
        key = "e" if is_available_on(find_commands("explain")[0], kind) else "c"
        lines = [
            *lines[: height - 1],
            single_span_line(f"… {key} shows all of it", width, Tone.DIM),
        ]
    return lines + [Line()] * (height - len(lines))


def _page_lines(session: Session, width: int, height: int, now_s: float) -> list[Line]:
    """Render the page in exactly `height` lines."""
    page = session.page
    if isinstance(page, TextPage):
        lines = _text_page_lines(page, width, height)
    elif isinstance(page, GraphPage):
        lines = draw_graph_page(page, width, height)
    else:
        assert isinstance(page, ListPage)
        above = (
            _usage_overview(session, width, height // NODE_LIST_HEIGHT_DIVISOR)
            if page.location.kind is PageKind.USE
            else []
        )
        lines = above + _list_page_lines(page, width, height - len(above), now_s)
    if page.load_error:
        parts = wrap_words(page.load_error, width - 6)
        lines = [Line(), *(single_span_line(f"   {part}", width, Tone.BAD) for part in parts)]
    elif not session.cluster.has_snapshot or page.is_loading:
        lines = [Line(), single_span_line("   waiting for the cluster …", width, Tone.DIM)]
    lines += [Line()] * (height - len(lines))
    return [line.fit_to_width(width) for line in lines[:height]]


def _text_page_lines(page: TextPage, width: int, height: int) -> list[Line]:
    page.height = height
    rows = page.wrapped_rows(width - 2)
    if not rows:
        empty = "no line contains these words" if page.filter_text else "there is no output yet"
        if page.location.is_previous and not page.filter_text:
            empty = "there is no output of a previous container"
        return [Line(), single_span_line(f"   {empty}", width, Tone.DIM)]
    lines = []
    is_live = page.is_following and not page.is_log_page
    current = (
        page.current_line_number if page.location.kind is PageKind.LOGS and not is_live else None
    )
    before = rows[page.first_visible_row - 1][0] if page.first_visible_row else -1
    for number, part in rows[page.first_visible_row : page.first_visible_row + height]:
        text = page.lines[number]
        columns = page.prefix_width(text)
        head = ""
        if number != before:
            head = f"{text.timestamp} " if page.shows_timestamps and text.timestamp else ""
            head += (
                f"{pad_or_truncate(text.source_prefix, page.source_prefix_width)} "
                if page.source_prefix_width
                else ""
            )
        spans = (
            Span(">" if number == current and number != before else " ", Tone.ACTIVE),
            Span(pad_or_truncate(head, columns), _log_source_tone(text)),
            *_highlight_matches(part, filter(None, (page.search_text, *text.matches)), text.tone),
        )
        lines.append(Line(spans))
        before = number
    return lines


def _log_source_tone(text: TextLine) -> Tone:
    """Return the colour of a log line's source; stable per slot, different for neighbours."""
    return _LOG_SOURCE_TONES[sum(text.source_prefix.encode()) % len(_LOG_SOURCE_TONES)]


def _highlight_matches(part: str, wanted: Iterable[str], tone: Tone) -> list[Span]:
    """Return a text's spans with some texts highlighted, in any letter case."""
    pattern = "|".join(map(re.escape, sorted(set(wanted), key=len, reverse=True)))
    pieces = re.split(f"({pattern})", part, flags=re.IGNORECASE) if pattern else [part]
    return [Span(piece, Tone.SEARCH_MATCH if at % 2 else tone) for at, piece in enumerate(pieces)]


def _usage_overview(session: Session, width: int, height: int) -> list[Line]:
    """Return the cluster's total usage, then the unhealthy nodes and the busiest ones."""
    nodes = list(session.cluster.displayed.nodes.values())
    known = [
        (node.info.capacity, use)
        for node in nodes
        if node.info and (use := get_current_usage(node))
    ]
    cpu = sum(use.cpu_millis for _, use in known), sum(capacity.cpu_millis for capacity, _ in known)
    memory = (
        sum(use.memory_bytes for _, use in known),
        sum(capacity.memory_bytes for capacity, _ in known),
    )
    states = Counter(task.state.name.lower() for task in session.cluster.displayed.tasks.values())
    counts = ", ".join(f"{count} {state}" for state, count in sorted(states.items()))
    total = (
        f" CPU {format_cpu_millis(cpu[0])} of {format_cpu_millis(cpu[1])}{COLUMN_GAP}"
        f"memory {format_size(memory[0])} of {format_size(memory[1])}"
    )
    lines = [single_span_line(f"{total}{COLUMN_GAP}{counts}", width, Tone.STRONG)]
    nodes.sort(
        key=lambda node: (
            node_tone(node) is Tone.GOOD,
            -(node.usage.cpu_millis if node.usage else 0),
        )
    )
    name_width = max((len(node.record.name) for node in nodes), default=0)
    for node in nodes[: max(1, height - 2)]:
        info, usage = node.info, get_current_usage(node)
        spans = [Span(f" {node.record.name:<{name_width}}  ", node_tone(node))]
        if info is not None and usage is not None:
            for label, used, capacity, text in (
                (
                    "CPU",
                    usage.cpu_millis,
                    info.capacity.cpu_millis,
                    format_cpu_millis(usage.cpu_millis),
                ),
                (
                    "memory",
                    usage.memory_bytes,
                    info.capacity.memory_bytes,
                    format_size(usage.memory_bytes),
                ),
            ):
                spans += [
                    Span(f"{label} ", Tone.DIM),
                    *_usage_bar(used, capacity),
                    Span(f" {text:<9}"),
                ]
        else:
            spans.append(Span(format_condition(node.condition), node_tone(node)))
        lines.append(Line(tuple(spans)))
    return [*lines, Line()]


def _usage_bar(used: int, total: int, width: int = 12) -> tuple[Span, Span]:
    """Return a bar that shows which share of a total is used."""
    filled = min(width, round(used / total * width)) if total else 0
    return Span("█" * filled, Tone.GOOD), Span("░" * (width - filled), Tone.DIM)


def _list_page_lines(page: ListPage, width: int, height: int, now_s: float) -> list[Line]:
    """Return headings and the rows around the selected one."""
    page.height = max(1, height - 1)
    if not page.entries:
        text = (
            "nothing contains these words; Esc shows all"
            if page.filter_text
            else _empty_list_message(page.location)
        )
        return [Line(), single_span_line(f"   {text}", width, Tone.DIM)]
    last = len(page.entries) if page.columns[-1].is_wrapped else len(page.entries) - page.height
    page.first_visible_row = min(
        max(page.first_visible_row, page.selected_index - page.height + 1),
        page.selected_index,
        max(0, last),
    )
    shown = page.entries[page.first_visible_row : page.first_visible_row + page.height]
    cells_of = [[column.format_cell(entry, now_s) for column in page.columns] for entry in shown]
    columns = _fit_columns(page, cells_of, width - 2)
    rows = [
        _row_lines(page, at, texts, columns, width)
        for at, texts in enumerate(cells_of, start=page.first_visible_row)
    ]
    while (
        (  # wrapped rows above the selected one may push it off the page
            above := page.selected_index - page.first_visible_row
        )
        and sum(map(len, rows[: above + 1])) > page.height
    ):
        page.first_visible_row += 1
        del rows[0]
    return [_column_headings_line(page, columns, width), *(line for row in rows for line in row)]


def _row_lines(
    page: ListPage, at: int, texts: Sequence[str], columns: Sequence[tuple[int, int]], width: int
) -> list[Line]:
    """Return the lines of one row: several if its last column is wrapped."""
    entry = page.entries[at]
    cells = [[text] for text in texts]
    for number, size in columns[-1:]:
        if page.columns[number].is_wrapped:
            parts = wrap_words(texts[number][: size * (WRAPPED_LINES_MAX + 1)], size)
            if rest := " ".join(parts[WRAPPED_LINES_MAX - 1 :]):
                parts[WRAPPED_LINES_MAX - 1 :] = [rest]
            cells[number] = parts
    lines = []
    for parts_of_line in zip_longest(*cells, fillvalue=""):
        is_marked = entry.key in page.marked_keys
        spans = [Span("*", Tone.ACTIVE) if is_marked else Span(" ")]  # no underlined space
        for number, size in columns:
            column = page.columns[number]
            text = pad_or_truncate(parts_of_line[number], size, is_right=column.is_number)
            spans += [Span(text, column.cell_tone(entry)), Span(COLUMN_GAP)]
        line = Line(tuple(spans[:-1]), at).fit_to_width(width)
        highlighted = len(line.spans) if at == page.selected_index else 0
        lines.append(line._replace(highlighted_span_count=highlighted))
    return lines


def _empty_list_message(location: PageLocation) -> str:
    if location.kind is PageKind.PROJECTS:
        return "no project is running yet: `dray up` in the directory of a Compose file starts one"
    noun = {PageKind.DIFF: "no differences", PageKind.USE: "no tasks"}.get(location.kind)
    return noun or f"no {location.kind.value}"


def _column_headings_line(page: ListPage, columns: Sequence[tuple[int, int]], width: int) -> Line:
    spans = [Span(" ")]
    for number, size in columns:
        column = page.columns[number]
        title = _column_heading(page, number)
        command = f"sort {column.title}"
        spans += [
            Span(pad_or_truncate(title, size, is_right=column.is_number), Tone.HEADING, command),
            Span(COLUMN_GAP),
        ]
    return Line(tuple(spans[:-1]))


def _column_heading(page: ListPage, number: int) -> str:
    """Return a column's heading; the one that sorts says in which direction."""
    title = page.columns[number].title
    is_sorting = number == page.sort_column_index and page.location.kind is not PageKind.HISTORY
    return f"{title} {'▴' if page.is_reversed else '▾'}" if is_sorting else title


def _fit_columns(
    page: ListPage, rows: Sequence[Sequence[str]], width: int
) -> list[tuple[int, int]]:
    """Return the columns that fit, by number, each with its width.

    The widest cell seen so far counts, so that columns do not jump. The last column gets the
    remaining width; empty columns are dropped first, then optional ones.
    """
    sizes = page.column_widths
    for number in range(len(page.columns)):
        widest = max(display_width(row[number]) for row in rows)
        title = len(_column_heading(page, number))
        sizes[number] = max(sizes.get(number, 0), widest, title)
    visible = list(range(len(page.columns)))
    last_width_min = LAST_COLUMN_WIDTH_MIN
    if page.columns[-1].is_wrapped:  # it is the point of the page, so a long name must yield
        last_width_min = width // 2
        sizes = {number: min(size, width // 3) for number, size in sizes.items()}
        sizes[visible[-1]] = page.column_widths[visible[-1]]

    def total() -> int:
        last = visible[-1]
        least = min(sizes[last], max(last_width_min, len(page.columns[last].title)))
        return sum(sizes[number] + len(COLUMN_GAP) for number in visible[:-1]) + least

    priorities = [
        0
        if column.is_kept_if_nonzero and any(row[number] != "0" for row in rows)
        else column.drop_priority
        for number, column in enumerate(page.columns)
    ]
    for number, priority in enumerate(priorities):
        if priority and not any(row[number] for row in rows):
            priorities[number] += _EMPTY_COLUMN_DROP_PRIORITY
    while total() > width:
        dropped = max(visible, key=priorities.__getitem__)
        if not priorities[dropped] or len(visible) == 1:
            break
        visible.remove(dropped)
    widths, available = [], width
    for number in visible:
        size = min(sizes[number], max(0, available))
        if number == visible[-1] and not page.columns[number].is_number:
            size = max(0, available)
        if size:
            widths.append((number, size))
        available -= size + len(COLUMN_GAP)
    return widths
