"""Holds the TUI's state (page stack, prompt, confirmation), and turns key presses into effects."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from dray.cli.ui.core.cluster import ClusterState
from dray.cli.ui.core.commands import COMMANDS, Command, find_commands, is_available_on
from dray.cli.ui.core.effects import ApplyChange, Effect, Quit
from dray.cli.ui.core.graphs import GraphPage
from dray.cli.ui.core.lists import service_state
from dray.cli.ui.core.locations import TEXT_PAGES, PageKind, PageLocation
from dray.cli.ui.core.pages import ListPage, Page, TextPage
from dray.cli.ui.core.spans import Line, Tone, display_width, sanitize
from dray.cli.ui.core.usage import Usage, UsageSamples, current_usage, service_key
from dray.model import ServiceKey
from dray.views import Service, Task

if TYPE_CHECKING:
    from dray.cli.ui.core.changes import Confirmation

__all__ = ["Explanation", "Prompt", "Session"]

PROMPT_LENGTH_MAX = 200  # characters


@dataclass(frozen=True, slots=True)
class Prompt:
    """The input line for a command's argument.

    Attributes:
        command: The command.
        text: The text so far.
        is_proposed: The text is a default, which the first typed character replaces.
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


class Session:
    """The complete state of the TUI.

    Attributes:
        cluster: The cluster state.
        project: The only project shown; empty for all.
        pages: The page stack; the last one is displayed.
        prompt: The open input line, if any.
        question: The open confirmation, if any.
        presses: How many keys were pressed.
        note: The result of the last command; cleared by the next key.
        is_note_bad: Whether that is an error.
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
            self.tell(
                f"{question.title}: you left the page before the question came; nothing was changed"
            )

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

    # --- keys ---

    def press(self, key: str) -> Effect | None:
        """Do what a key does here.

        Args:
            key: The character, or its name if it has none that is visible: "enter", "space".
        """
        self.note = ""
        self.presses += 1
        if key == "ctrl+j":  # Enter, pressed before the screen had the terminal
            key = "enter"
        if key == "ctrl+c":
            return Quit()
        if self.question is not None:
            return self._handle_confirmation_key(self.question, key)
        if self.prompt is not None:
            return self._handle_prompt_key(self.prompt, key)
        kind = self.page.place.kind
        command = next(
            (
                command
                for command in COMMANDS
                if key in command.keys.split() and is_available_on(command, kind)
            ),
            None,
        )
        return None if command is None else self.run(command)

    def click(self, line: Line, column: int, *, is_double: bool = False) -> Effect | None:
        """Select a row, open it on a double click, or run the command under the pointer.

        Args:
            line: The line that was clicked.
            column: Where in it.
            is_double: It is the second click in a row.
        """
        self.presses += 1
        for span in line.spans:
            column -= display_width(span.text)
            if column < 0:
                if span.command and self.question is not None:
                    return self.press(span.command)
                if span.command:
                    self.prompt = None
                    return self.run_line(span.command)
                break
        page = self.page
        if line.row >= 0 and isinstance(page, ListPage) and self.question is None:
            page.move(line.row - page.at)
            return self.press("enter") if is_double else None
        return None

    def paste(self, text: str) -> None:
        """Add a text to the line that is typed."""
        if self.prompt is not None:
            self._append_to_prompt(self.prompt, sanitize(" ".join(text.split())))

    def run(self, command: Command, argument: str = "") -> Effect | None:
        """Run a command; if it needs an argument and has none, open its prompt."""
        if command.asks and not argument:
            proposed = command.begins(self)
            self.prompt = Prompt(command, proposed, is_default_text=bool(proposed))
            return None
        return command.act(self, argument)

    def run_line(self, line: str) -> Effect | None:
        """Run a command line: a command's name or a prefix of it, then its argument."""
        name, _, argument = line.strip().partition(" ")
        matches = find_commands(name)
        if not name:
            return None
        if not matches:
            self.tell(f"There is no command {name!r}; ? lists them all", is_bad=True)
            return None
        command = matches[0]
        if not is_available_on(command, self.page.place.kind):
            self.tell(f"{command.name}: not available on this page; see ?", is_bad=True)
            return None
        return self.run(command, argument.strip())

    def _handle_confirmation_key(self, question: Confirmation, key: str) -> Effect | None:
        if key in ("y", "Y"):
            self.question = None
            return ApplyChange(question)
        if key in ("n", "N", "escape", "q"):
            self.question = None
            self.tell("Nothing was changed")
        return None

    def _handle_prompt_key(self, prompt: Prompt, key: str) -> Effect | None:
        """Take a key of a line that is typed."""
        text = prompt.text
        match key:
            case "enter":
                self.prompt = None
                return prompt.command.act(self, text.strip())
            case "escape":
                self.prompt = None
                if prompt.command.is_live:
                    prompt.command.act(self, "")
            case "backspace":
                self._set_prompt_text(prompt, "" if prompt.is_default_text else text[:-1])
            case "ctrl+u":
                self._set_prompt_text(prompt, "")
            case "ctrl+w":
                self._set_prompt_text(prompt, text.rstrip().rpartition(" ")[0])
            case "tab" if prompt.command.name == "command" and " " not in text:
                matches = find_commands(text)
                self._set_prompt_text(prompt, f"{matches[0].name} " if matches else text)
            case _:
                typed = " " if key == "space" else key
                if len(typed) == 1:
                    self._append_to_prompt(prompt, typed)
        return None

    def _append_to_prompt(self, prompt: Prompt, text: str) -> None:
        self._set_prompt_text(prompt, text if prompt.is_default_text else prompt.text + text)

    def _set_prompt_text(self, prompt: Prompt, text: str) -> None:
        self.prompt = replace(prompt, text=text[:PROMPT_LENGTH_MAX], is_default_text=False)
        if prompt.command.is_live:
            prompt.command.act(self, text)


def _create_page(place: PageLocation) -> Page:
    if place.kind is PageKind.GRAPHS:
        return GraphPage(place)
    return TextPage(place) if place.kind in TEXT_PAGES else ListPage(place)
