"""Turns the TUI's key presses, clicks and pasted text into commands and effects."""

from __future__ import annotations

from dataclasses import replace

from dray.cli.dashboard.core.changes import Confirmation
from dray.cli.dashboard.core.page_state import ListPage
from dray.cli.dashboard.core.styled_text import Line, display_width, strip_control_characters
from dray.cli.tui.core.effects import ApplyChange, Effect, Quit
from dray.cli.tui.core.key_bindings import (
    COMMANDS,
    find_commands,
    is_available_on,
    run_command,
    run_command_line,
)
from dray.cli.tui.core.state import Prompt, SessionState

PROMPT_LENGTH_MAX = 200  # characters


class Session(SessionState):
    """The TUI's state, with the handling of the user's input."""

    def handle_key(self, key: str) -> Effect | None:
        """Do what a key does here.

        Args:
            key: The character, or its name if it has none that is visible: "enter", "space".
        """
        self.status_message = ""
        if self.confirmation is None or key in ("y", "Y", "n", "N", "escape", "q"):
            for warnings in self.response_warnings.values():
                warnings.clear()  # in place, since work that is under way may add more
        self.input_event_count += 1
        if key == "ctrl+j":  # Enter, pressed before the screen had the terminal
            key = "enter"
        if key == "ctrl+c":
            return Quit()
        if self.confirmation is not None:
            return self._handle_confirmation_key(self.confirmation, key)
        if self.prompt is not None:
            return self._handle_prompt_key(self.prompt, key)
        kind = self.page.location.kind
        command = next(
            (
                command
                for command in COMMANDS
                if key in command.keys.split() and is_available_on(command, kind)
            ),
            None,
        )
        return None if command is None else run_command(self, command)

    def handle_click(self, line: Line, column: int, *, is_double: bool = False) -> Effect | None:
        """Select a row, open it on a double click, or run the command under the pointer.

        Args:
            is_double: It is the second click in a row.
        """
        self.input_event_count += 1
        for span in line.spans:
            column -= display_width(span.text)
            if column < 0:
                if span.click_command and self.confirmation is not None:
                    return self.handle_key(span.click_command)
                if span.click_command:
                    self.prompt = None
                    return self.run_command_line(span.click_command)
                break
        page = self.page
        if line.list_row_index >= 0 and isinstance(page, ListPage) and self.confirmation is None:
            page.scroll(line.list_row_index - page.selected_index)
            return self.handle_key("enter") if is_double else None
        return None

    def handle_paste(self, text: str) -> None:
        """Add a text to the line that is typed."""
        if self.prompt is not None:
            self._append_to_prompt(self.prompt, strip_control_characters(" ".join(text.split())))

    def run_command_line(self, line: str) -> Effect | None:
        """Run a command line: a command's name or a prefix of it, then its argument."""
        return run_command_line(self, line)

    def _handle_confirmation_key(self, question: Confirmation, key: str) -> Effect | None:
        if key in ("y", "Y"):
            self.confirmation = None
            return ApplyChange(question)
        if key in ("n", "N", "escape", "q"):
            self.confirmation = None
            self.show_status("Nothing was changed")
        return None

    def _handle_prompt_key(self, prompt: Prompt, key: str) -> Effect | None:
        """Handle a key while a prompt is open."""
        text = prompt.text
        match key:
            case "enter":
                self.prompt = None
                return prompt.command.handler(self, text.strip())
            case "escape":
                self.prompt = None
                if prompt.command.runs_while_typing:
                    prompt.command.handler(self, "")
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
        if prompt.command.runs_while_typing:
            prompt.command.handler(self, text)
