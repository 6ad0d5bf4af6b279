"""Parses a Go template (`text/template`) into a syntax tree.

Supports the subset that Swarm users write: values, functions, pipelines, variables, comments, trim
markers, `if`, `with` and `range`. Nested template definitions are rejected.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple, NoReturn, TypeAlias

from dray.templates.errors import TemplateError

NESTING_DEPTH_MAX: Final = 50  # blocks in blocks, and parentheses in parentheses
VARIABLES_MAX: Final = 100  # at a time

_WHITESPACE: Final = " \t\r\n"
_COMMENT_PATTERN: Final = re.compile(r"\{\{(-[ \t\r\n]+)?/\*.*?\*/([ \t\r\n]+-)?\}\}", re.DOTALL)
_ACTION_END_PATTERN: Final = re.compile(r"([ \t\r\n]+-)?\}\}")
_TOKEN_PATTERN: Final = re.compile(
    r"""
    (?P<space>[ \t\r\n]+)
    | (?P<text>"(?:[^"\\\n]|\\.)*" | `[^`]*`)
    | (?P<character>'(?:[^'\\\n]|\\.)[^'\n]*')
    | (?P<number>[+-]?(?:0[xX][0-9a-fA-F_]+|0[oO][0-7_]+|0[bB][01_]+|[0-9][0-9_]*)(?![\w.]))
    | (?P<variable>\$\w*(?:\.[^\W\d]\w*)*)
    | (?P<fields>(?:\.[^\W\d]\w*)+)
    | (?P<word>[^\W\d]\w*)
    | (?P<close>\)(?:\.[^\W\d]\w*)*)
    | (?P<mark>:=|[=|,(.])
    """,
    re.VERBOSE,
)
_ESCAPE_SEQUENCE_PATTERN: Final = re.compile(
    r"\\(?:x([0-9a-fA-F]{2})|u([0-9a-fA-F]{4})|U([0-9a-fA-F]{8})|([0-7]{3})|(.))"
)
_ESCAPE_REPLACEMENTS: Final = dict(zip("abfnrtv\\'\"", "\a\b\f\n\r\t\v\\'\"", strict=True))
_CONSTANTS: Final[dict[str, object]] = {"true": True, "false": False, "nil": None}
_KEYWORDS: Final = frozenset(("if", "with", "range", "else", "end", "break", "continue"))
_DEFINITION_KEYWORDS: Final = frozenset(("define", "template", "block"))


@dataclass(frozen=True, slots=True)
class Literal:
    """A string, an integer, a boolean or nil."""

    value: str | int | None


@dataclass(frozen=True, slots=True)
class DotField:
    """A field of `.`, or `.` itself if the path is empty."""

    path: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Variable:
    """A variable, or a field of it; `$` is what the template was given."""

    name: str
    path: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class ParenthesizedPipeline:
    """A pipeline in parentheses, or a field of its result."""

    pipeline: Pipeline
    path: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Call:
    """A function call with its arguments."""

    name: str
    arguments: tuple[Operand, ...] = ()


Operand: TypeAlias = Literal | DotField | Variable | ParenthesizedPipeline | Call


@dataclass(frozen=True, slots=True)
class Pipeline:
    """A chain of operands; each receives the previous result as its last argument.

    Attributes:
        stages: The first may be anything, the others are calls.
        variables: Names that the result is given to.
        is_declaration: They are declared here (`:=`), not assigned (`=`).
        offset: Where its action begins in the text.
    """

    stages: tuple[Operand, ...]
    variables: tuple[str, ...]
    is_declaration: bool
    offset: int


@dataclass(frozen=True, slots=True)
class LoopControl:
    """`break` or `continue`."""

    keyword: str


@dataclass(slots=True)
class Block:
    """An `if`, `with` or `range` block, with its `else` branch."""

    keyword: str
    pipeline: Pipeline
    body: list[Node] = field(default_factory=list)
    else_body: list[Node] = field(default_factory=list)


Node: TypeAlias = "str | Pipeline | Block | LoopControl"


@dataclass(frozen=True, slots=True)
class Template:
    """A parsed template.

    Attributes:
        nodes: What it writes, in order.
        offsets_by_field_path: The root paths that it reads, such as `("Task", "Slot")` or `()` for
            the root itself, each with the offset of the first action that reads it.
        called_functions: Names of the functions that it calls.
        source_length: Characters of its text.
    """

    nodes: tuple[Node, ...]
    offsets_by_field_path: Mapping[tuple[str, ...], int]
    called_functions: frozenset[str]
    source_length: int


def parse(text: str, functions: Collection[str]) -> Template:
    """Parse a template.

    Args:
        functions: Names of the functions that there are.

    Raises:
        TemplateError: It is malformed.
    """
    return _Parser(functions).parse_template(text)


class _Token(NamedTuple):
    """A piece of an action: the name of its group in `_TOKEN_PATTERN`, and its text."""

    kind: str
    text: str


_PIPE_TOKEN: Final = _Token("mark", "|")


@dataclass(slots=True)
class _OpenBlock:
    """An unclosed block: the list that receives its content, and the variable count before it."""

    block: Block
    nodes: list[Node]
    outer_variable_count: int
    was_dot_root: bool
    is_else_if: bool = False
    has_else: bool = False


class _Parser:
    """Reads one template from the beginning to the end."""

    def __init__(self, functions: Collection[str]) -> None:
        self._function_names = functions
        self._nodes: list[Node] = []
        self._open_blocks: list[_OpenBlock] = []
        self._variables = ["$"]
        self._is_dot_root = True  # whether `.` is what the template was given
        self._offsets_by_field_path: dict[tuple[str, ...], int] = {}
        self._called_functions: set[str] = set()
        self._tokens: list[_Token] = []
        self._action_offset = 0

    def parse_template(self, text: str) -> Template:
        for at, piece in _split_actions(text):
            self._action_offset = at
            if isinstance(piece, str):
                if piece:
                    self._current_node_list.append(piece)
                continue
            self._tokens = piece[::-1]
            try:
                self._parse_action()
            except TemplateError as fault:
                raise TemplateError(fault.message, fault.hint, at) from None
        if self._open_blocks:
            block = self._open_blocks[-1].block
            raise TemplateError(
                f"{block.keyword} is not closed", "add {{end}}", block.pipeline.offset
            )
        return Template(
            tuple(self._nodes),
            self._offsets_by_field_path,
            frozenset(self._called_functions),
            len(text),
        )

    @property
    def _next_token(self) -> _Token:
        """The next token of the action; one of no kind at its end."""
        return self._tokens[-1] if self._tokens else _Token("", "")

    @property
    def _current_node_list(self) -> list[Node]:
        return self._open_blocks[-1].nodes if self._open_blocks else self._nodes

    # ---- actions -------------------------------------------------------------------------------

    def _parse_action(self) -> None:
        word = self._next_token.text if self._next_token.kind == "word" else ""
        if word not in _KEYWORDS | _DEFINITION_KEYWORDS:
            self._current_node_list.append(self._parse_pipeline())
        elif word in _DEFINITION_KEYWORDS:
            raise TemplateError(f"{word} is not supported", "write its content inline")
        else:
            self._tokens.pop()
            self._parse_keyword(word)
        if self._tokens:
            self._raise_unexpected()

    def _parse_keyword(self, word: str) -> None:
        match word:
            case "end":
                self._end_block()
            case "else":
                self._parse_else()
            case "break" | "continue":
                if not any(open_block.block.keyword == "range" for open_block in self._open_blocks):
                    raise TemplateError(f"{word} is outside of a range")
                self._current_node_list.append(LoopControl(word))
            case _:
                self._begin_block(word)

    def _begin_block(self, word: str, *, is_chained: bool = False) -> None:
        if len(self._open_blocks) >= NESTING_DEPTH_MAX:
            raise TemplateError(f"blocks are nested more than {NESTING_DEPTH_MAX} deep")
        variables = len(self._variables)
        block = Block(word, self._parse_pipeline(variables_max=2 if word == "range" else 1))
        self._current_node_list.append(block)
        self._open_blocks.append(
            _OpenBlock(block, block.body, variables, self._is_dot_root, is_chained)
        )
        self._is_dot_root = self._is_dot_root and word == "if"

    def _parse_else(self) -> None:
        if not self._open_blocks or self._open_blocks[-1].has_else:
            raise TemplateError("else has no matching if, with or range")
        open_block = self._open_blocks[-1]
        open_block.nodes, open_block.has_else = open_block.block.else_body, True
        self._is_dot_root = open_block.was_dot_root
        if self._next_token.text in ("if", "with"):
            self._begin_block(self._tokens.pop().text, is_chained=True)

    def _end_block(self) -> None:
        if not self._open_blocks:
            raise TemplateError("end has no matching if, with or range")
        while True:
            open_block = self._open_blocks.pop()
            del self._variables[open_block.outer_variable_count :]
            self._is_dot_root = open_block.was_dot_root
            if not open_block.is_else_if:
                return

    # ---- values --------------------------------------------------------------------------------

    def _parse_pipeline(self, variables_max: int = 1, depth: int = 0) -> Pipeline:
        """Read up to the end of the action, or up to a closing parenthesis, which stays."""
        if depth > NESTING_DEPTH_MAX:
            raise TemplateError(f"parentheses are nested more than {NESTING_DEPTH_MAX} deep")
        names, is_new = self._parse_declaration(variables_max)
        stages: list[Operand] = []
        while not stages or self._next_token == _PIPE_TOKEN:
            if stages:
                self._tokens.pop()
            stages.append(self._parse_stage(depth, is_first=not stages))
        if is_new:
            self._variables += names
            if len(self._variables) > VARIABLES_MAX:
                raise TemplateError(f"there are more than {VARIABLES_MAX} variables")
        return Pipeline(tuple(stages), names, is_new, self._action_offset)

    def _parse_declaration(self, variables_max: int) -> tuple[tuple[str, ...], bool]:
        """Read `$x :=`, `$x =` or `$k, $v :=`."""
        names: list[str] = []
        ahead = len(self._tokens) - 1
        while ahead > 0 and self._tokens[ahead].kind == "variable":
            names.append(self._tokens[ahead].text)
            if self._tokens[ahead - 1].text != ",":
                break
            ahead -= 2
        is_list = ahead > 0 and self._tokens[ahead].kind == "variable"
        if not is_list or self._tokens[ahead - 1].text not in (":=", "=") or "." in "".join(names):
            return (), False
        is_new = self._tokens[ahead - 1].text == ":="
        if len(names) > variables_max:
            raise TemplateError(f"{len(names)} variables cannot be assigned here")
        if not is_new:
            for name in names:
                self._check_variable_declared(name)
        del self._tokens[ahead - 1 :]
        return tuple(names), is_new

    def _parse_stage(self, depth: int, *, is_first: bool) -> Operand:
        operands = []
        while self._tokens and self._next_token != _PIPE_TOKEN and self._next_token.kind != "close":
            operands.append(self._parse_operand(depth))
        if not operands:
            self._raise_unexpected()
        first, *values = operands
        if isinstance(first, Call):
            return Call(first.name, tuple(values))
        if first == Literal(None):
            raise TemplateError("nil alone is not a value", "compare something with it")
        if values or not is_first:
            hint = "functions come first, as in `eq A B`"
            raise TemplateError(f"{_describe_operand(first)} is not a function", hint)
        return first

    def _parse_operand(self, depth: int) -> Operand:
        kind, text = token = self._tokens.pop()
        match kind:
            case "text":
                return Literal(text[1:-1] if text[0] == "`" else _unquote(text))
            case "character":
                character = _unquote(text)
                if len(character) != 1:
                    raise TemplateError(
                        f"{text} is not a character", f'write a string as "{text[1:-1]}"'
                    )
                return Literal(ord(character))
            case "number":
                return Literal(_parse_number(text))
            case "fields":
                return self._parse_dot_field(tuple(text[1:].split(".")))
            case "variable":
                name, *path = text.split(".")
                self._check_variable_declared(name)
                if name == "$":
                    self._offsets_by_field_path.setdefault(tuple(path), self._action_offset)
                return Variable(name, tuple(path))
            case "word":
                return self._parse_identifier(text)
        if text == ".":
            return self._parse_dot_field(())
        if text != "(":
            self._tokens.append(token)
            self._raise_unexpected()
        pipeline = self._parse_pipeline(depth=depth + 1)
        if not self._tokens:
            raise TemplateError("a parenthesis is not closed")
        return ParenthesizedPipeline(pipeline, tuple(self._tokens.pop().text.split(".")[1:]))

    def _parse_dot_field(self, path: tuple[str, ...]) -> DotField:
        if self._is_dot_root:
            self._offsets_by_field_path.setdefault(path, self._action_offset)
        return DotField(path)

    def _parse_identifier(self, word: str) -> Operand:
        if word in _CONSTANTS:
            value = _CONSTANTS[word]
            assert value is None or isinstance(value, bool), word
            return Literal(value)
        if word not in self._function_names:
            raise TemplateError(f"there is no function {word}")
        self._called_functions.add(word)
        return Call(word)

    def _check_variable_declared(self, name: str) -> None:
        if name not in self._variables:
            raise TemplateError(f"there is no variable {name}")

    def _raise_unexpected(self) -> NoReturn:
        if not self._tokens:
            raise TemplateError("a value is missing")
        raise TemplateError(f"{self._next_token.text} is not expected here")


def _describe_operand(operand: Operand) -> str:
    match operand:
        case Literal(value=value):
            return f'"{value}"' if isinstance(value, str) else str(value)
        case DotField(path=path):
            return "." + ".".join(path)
        case Variable(name=name, path=path):
            return ".".join((name, *path))
        case _:
            return "the expression in parentheses"


# ---- from characters to pieces -------------------------------------------------------------------


def _split_actions(text: str) -> Iterator[tuple[int, str | list[_Token]]]:
    """Yield strings and actions in turn, with their place; markers have trimmed the spaces."""
    at, is_trimmed = 0, False
    while True:
        begin = text.find("{{", at)
        piece = text[at:] if begin < 0 else text[at:begin]
        piece = piece.lstrip(_WHITESPACE) if is_trimmed else piece
        if begin < 0:
            yield at, piece
            return
        inside = begin + 2
        if text[inside : inside + 1] == "-" and text[inside + 1 : inside + 2] in tuple(_WHITESPACE):
            piece, inside = piece.rstrip(_WHITESPACE), inside + 1
        yield at, piece
        comment = _COMMENT_PATTERN.match(text, begin)
        if comment is not None:
            at, is_trimmed = comment.end(), comment[2] is not None
            continue
        tokens, end = _tokenize_action(text, begin, inside)
        yield begin, tokens
        at, is_trimmed = end.end(), end[1] is not None


def _tokenize_action(text: str, begin: int, at: int) -> tuple[list[_Token], re.Match[str]]:
    tokens: list[_Token] = []
    while True:
        end = _ACTION_END_PATTERN.match(text, at)
        if end is not None:
            return tokens, end
        match = _TOKEN_PATTERN.match(text, at)
        if match is None:
            if at >= len(text) or text.find("}}", at) < 0:
                raise TemplateError("{{ is not closed", "add }}", begin)
            piece = text[at : at + 20].partition("}}")[0].split()[0]
            raise TemplateError(f"{piece!r} is not valid here", "", begin)
        kind = match.lastgroup or ""
        if kind != "space":
            tokens.append(_Token(kind, match[0]))
        at = match.end()


def _parse_number(text: str) -> int:
    digits = text.replace("_", "").lower()
    is_octal = len(digits.lstrip("+-")) > 1 and digits.lstrip("+-").isdecimal()
    try:
        number = int(digits, 8 if is_octal and digits.lstrip("+-")[0] == "0" else 0)
    except ValueError:
        raise TemplateError(f"{text[:40]} is not a number") from None
    if not -(2**63) <= number < 2**63:
        raise TemplateError(f"{text[:40]} has more than 64 bits")
    return number


def _unquote(text: str) -> str:
    def unescape(found: re.Match[str]) -> str:
        hex2, hex4, hex8, octal, character = found.groups()
        if character is not None:
            if character not in _ESCAPE_REPLACEMENTS:
                raise TemplateError(f"\\{character} is not a valid escape")
            return _ESCAPE_REPLACEMENTS[character]
        code = int(octal, 8) if octal else int(hex2 or hex4 or hex8, 16)
        if code > 0x10FFFF or 0xD800 <= code < 0xE000:
            raise TemplateError(f"{found[0]} is not a valid character")
        return chr(code)

    return _ESCAPE_SEQUENCE_PATTERN.sub(unescape, text[1:-1])
