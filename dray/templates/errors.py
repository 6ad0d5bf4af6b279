"""Defines the error of parsing or running a template."""


class TemplateError(Exception):
    """A template error, raised by `parse` and `run`.

    Attributes:
        message: What is wrong.
        hint: What to do, or nothing.
        offset: Character offset in the text; -1: the caller fills it in.
    """

    def __init__(self, message: str, hint: str = "", at: int = -1) -> None:
        """Keep what is wrong."""
        super().__init__(message)
        self.message = message
        self.hint = hint
        self.offset = at
