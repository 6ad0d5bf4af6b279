"""Holds the TUI's state, which commands change: page stack, prompt and confirmation."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from dray.cli.ui.core.cluster import ClusterState
from dray.cli.ui.core.effects import Effect
from dray.cli.ui.core.graphs import GraphPage
from dray.cli.ui.core.lists import service_state
from dray.cli.ui.core.locations import TEXT_PAGES, PageKind, PageLocation
from dray.cli.ui.core.pages import ListPage, Page, TextPage
from dray.cli.ui.core.spans import Tone, sanitize
from dray.cli.ui.core.usage import Usage, UsageSamples, current_usage, service_key
from dray.model import ServiceKey
from dray.views import Service, Task

if TYPE_CHECKING:
    from dray.cli.ui.core.changes import Confirmation

__all__ = ["Command", "Explanation", "Prompt", "SessionState"]


def _empty_default_text(_session: SessionState) -> str:
    return ""


@dataclass(frozen=True, slots=True)
class Command:
    """A TUI command, run by a key or by its name after a colon.

    Attributes:
        name: Its name.
        keys: Its space-separated keys, as `Session.press` takes them.
        text: Its description in the help.
        act: The handler, which also gets the typed argument.
        kinds: The pages on which it is available.
        hint: Its label in the footer; empty to omit it there.
        asks: The prompt for its argument; empty if it takes none.
        begins: Returns the prompt's default text.
        is_live: It runs after every typed character.
    """

    name: str
    keys: str
    text: str
    act: Callable[[SessionState, str], Effect | None]
    kinds: frozenset[PageKind] = frozenset(PageKind)
    hint: str = ""
    asks: str = ""
    begins: Callable[[SessionState], str] = _empty_default_text
    is_live: bool = False


@dataclass(frozen=True, slots=True)
class Prompt:
    """The input line for a command's argument.

    Attributes:
        command: The command.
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
    asked_s: float = field(default=0.0, compare=False)


class SessionState:
    """The complete state of the TUI.

    Attributes:
        cluster: The cluster state.
        project: The only project shown; empty for all.
        pages: The page stack; the last one is displayed.
        prompt: The open input line, if any.
        question: The open confirmation, if any.
        presses: How many keys were pressed.
        note: The result of the last command; cleared by the next key.
        is_note_error: Whether that is an error.
        history: The recent resource usage.
        use: The current resource usage.
        explanation: The explanation for the selected service.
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
        self.question: Confirmation | None = None
        self.presses = 0
        self.note = ""
        self.is_note_error = False
        self.history = UsageSamples()
        self.use: dict[str, Usage] = {}
        self.explanation = Explanation()
        first = PageKind.SERVICES if project and kind is PageKind.PROJECTS else kind
        self.pages: list[Page] = [_create_page(PageLocation(first, project=project))]

    @property
    def page(self) -> Page:
        """The page that is shown."""
        return self.pages[-1]

    # --- updates ---

    def refresh(self) -> None:
        """Update the current page and the usage from the cluster state."""
        shown = self.cluster.shown
        self.use = current_usage(shown.tasks.values(), shown.nodes.values())
        if isinstance(self.page, ListPage) and self.cluster.is_known:
            self.page.learn(shown, self.use)

    def sample(self) -> None:
        """Record the current usage for the graphs."""
        self.history.note(self.use)

    def ask(self, question: Confirmation, presses: int) -> None:
        """Show a confirmation, unless keys were pressed since: the next might be a stray "y".

        Args:
            question: The confirmation.
            presses: The key count when the change was requested.
        """
        if self.presses == presses:
            self.question, self.note = question, ""
        else:
            self.tell(f"{question.title}: cancelled by a key press; nothing was changed")

    def tell(self, note: str, *, is_bad: bool = False) -> None:
        """Show a message in the footer."""
        self.note, self.is_note_error = sanitize(note), is_bad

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
        service = key and self.cluster.shown.services.get(service_key(key.project, key.service))
        if service and service_state(service)[1] in (Tone.BAD, Tone.PASSING):
            return key
        return None

    # --- pages ---

    def go(self, place: PageLocation, *, is_root: bool = False) -> None:
        """Push a page onto the stack, or with `is_root` replace the stack."""
        self.pages = [*([] if is_root else self.pages), _create_page(place)]
        self.refresh()

    def back(self, pages: int = 1) -> None:
        """Pop pages off the stack, always keeping the first."""
        del self.pages[max(1, len(self.pages) - pages) :]
        self.refresh()


def _create_page(place: PageLocation) -> Page:
    if place.kind is PageKind.GRAPHS:
        return GraphPage(place)
    return TextPage(place) if place.kind in TEXT_PAGES else ListPage(place)
