"""Holds the TUI's state, which commands change: page stack, prompt and confirmation."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dray.cli.dashboard.core.cluster_state import ClusterState
from dray.cli.dashboard.core.graph_page import GraphPage
from dray.cli.dashboard.core.list_pages import summarize_service_state
from dray.cli.dashboard.core.page_locations import TEXT_PAGES, PageKind, PageLocation
from dray.cli.dashboard.core.page_state import ListPage, Page, TextPage
from dray.cli.dashboard.core.styled_text import Tone, strip_control_characters
from dray.cli.dashboard.core.usage import Usage, UsageSamples, current_usage, service_key
from dray.cli.tui.core.effects import Effect
from dray.model import ServiceKey
from dray.views import Problem, Service, Task

if TYPE_CHECKING:
    from dray.cli.dashboard.core.changes import Confirmation


def _empty_default_text(_session: SessionState) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Command:
    """A TUI command, run by a key or by its name after a colon.

    Attributes:
        keys: Its space-separated keys, as `Session.handle_key` takes them.
        description: Its description in the help.
        handler: The handler, which also gets the typed argument.
        page_kinds: The pages on which it is available.
        footer_label: Its label in the footer; empty to omit it there.
        prompt_label: The prompt for its argument; empty if it takes none.
        default_argument: Returns the prompt's default text.
        runs_while_typing: It runs after every typed character.
    """

    name: str
    keys: str
    description: str
    handler: Callable[[SessionState, str], Effect | None]
    page_kinds: frozenset[PageKind] = frozenset(PageKind)
    footer_label: str = ""
    prompt_label: str = ""
    default_argument: Callable[[SessionState], str] = _empty_default_text
    runs_while_typing: bool = False


@dataclass(frozen=True, slots=True)
class Prompt:
    """The input line for a command's argument.

    Attributes:
        text: The text so far.
        is_default_text: The text is a default, which the first typed character replaces.
    """

    command: Command
    text: str = ""
    is_default_text: bool = False


@dataclass(frozen=True, slots=True)
class Explanation:
    """The cluster's latest explanation of why a service is unhealthy."""

    service: ServiceKey | None = None
    lines: tuple[str, ...] = ()
    fetched_unix_s: float = field(default=0.0, compare=False)


class SessionState:
    """The complete state of the TUI.

    Attributes:
        cluster: The cluster state.
        project: The only project shown; empty for all.
        page_stack: The page stack; the last one is displayed.
        prompt: The open input line, if any.
        confirmation: The open confirmation, if any.
        input_event_count: How many keys were pressed.
        status_message: The result of the last command; cleared by the next key.
        is_status_error: Whether that is an error.
        response_warnings: The warnings that each kind of background work got; cleared by a key.
        usage_samples: The recent resource usage.
        usage_by_key: The current resource usage.
        explanation: The explanation for the selected service.
        problems: The current problems; None if they are unknown.
        activities: What is under way, and no failure so far.
        warnings: What stands beside the verdict.
        unchecked_sites: The running sites whose responses nothing checks.
    """

    def __init__(
        self,
        project: str = "",
        kind: PageKind = PageKind.PROJECTS,
        cluster: ClusterState | None = None,
    ) -> None:
        """Begin with a page; with a project its services are the first one."""
        self.cluster = cluster or ClusterState()
        self.project = project
        self.prompt: Prompt | None = None
        self.confirmation: Confirmation | None = None
        self.input_event_count = 0
        self.status_message = ""
        self.is_status_error = False
        self.response_warnings: dict[str, list[str]] = {}
        self.usage_samples = UsageSamples()
        self.usage_by_key: dict[str, Usage] = {}
        self.explanation = Explanation()
        self.problems: Sequence[Problem] | None = None
        self.activities: Sequence[Problem] = ()
        self.warnings: Sequence[Problem] = ()
        self.unchecked_sites: Sequence[str] = ()
        first = PageKind.SERVICES if project and kind is PageKind.PROJECTS else kind
        self.page_stack: list[Page] = [_create_page(PageLocation(first, project=project))]

    @property
    def page(self) -> Page:
        """The page that is shown."""
        return self.page_stack[-1]

    # --- updates ---

    def refresh(self) -> None:
        """Update the current page and the usage from the cluster state."""
        shown = self.cluster.displayed
        self.usage_by_key = current_usage(shown.tasks.values(), shown.nodes.values())
        if isinstance(self.page, ListPage) and self.cluster.has_snapshot:
            self.page.update_from_cluster(shown, self.usage_by_key, self.problems or ())

    def record_usage_sample(self) -> None:
        """Record the current usage for the graphs."""
        self.usage_samples.record(self.usage_by_key)

    def show_confirmation(self, question: Confirmation, presses: int) -> None:
        """Show a confirmation, unless keys were pressed since: the next might be a stray "y".

        Args:
            presses: The key count when the change was requested.
        """
        if self.input_event_count == presses:
            self.confirmation, self.status_message = question, ""
        else:
            self.show_status(f"{question.title}: cancelled by a key press; nothing was changed")

    def show_status(self, note: str, *, is_bad: bool = False) -> None:
        """Show a message in the footer."""
        self.status_message, self.is_status_error = strip_control_characters(note), is_bad

    def service_to_explain(self) -> ServiceKey | None:
        """Return the selected entry's service if it is unhealthy; otherwise None."""
        page = self.page
        selected = page.selected if isinstance(page, ListPage) else None
        value = selected.value if selected else None
        key = None
        if isinstance(value, Task):
            key = value.slot.service_key
        elif isinstance(value, Service):
            key = ServiceKey(value.record.project, value.record.spec.name)
        service = key and self.cluster.displayed.services.get(service_key(key.project, key.service))
        if service and summarize_service_state(service)[1] in (Tone.BAD, Tone.WARNING):
            return key
        return None

    # --- pages ---

    def open_page(self, place: PageLocation, *, is_root: bool = False) -> None:
        """Push a page onto the stack, or with `is_root` replace the stack."""
        self.page_stack = [*([] if is_root else self.page_stack), _create_page(place)]
        self.refresh()

    def go_back(self, pages: int = 1) -> None:
        """Pop pages off the stack, always keeping the first."""
        del self.page_stack[max(1, len(self.page_stack) - pages) :]
        self.refresh()


def _create_page(place: PageLocation) -> Page:
    if place.kind is PageKind.GRAPHS:
        return GraphPage(place)
    return TextPage(place) if place.kind in TEXT_PAGES else ListPage(place)
