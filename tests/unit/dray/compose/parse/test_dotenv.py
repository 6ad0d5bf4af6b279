"""Env files are read as the official tool reads them."""

from __future__ import annotations

import pytest

from dray.compose.parse.dotenv import EnvFileError, parse_env, parse_raw_env
from tests.support.compose_cases.files import problems_of, service_of

_ENVIRONMENT = {"HOME": "/root", "GIVEN": "given"}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", {}),
        ("# only a comment", {}),
        ("A=1", {"A": "1"}),
        ("A=1\nB=2\n", {"A": "1", "B": "2"}),
        ("\n\n A=1\n", {"A": "1"}),
        ("A: 1\n", {"A": "1"}),
        ("export A=1\n", {"A": "1"}),
        ("A = 1\n", {"A": "1"}),
        ("A=\nB=\n", {"A": "", "B": ""}),
        ("A=1 # comment\n", {"A": "1"}),
        ("A=1#no comment\n", {"A": "1#no comment"}),
        ("A=a b  \n", {"A": "a b"}),
        ("A='a $B # c' # d\n", {"A": "a $B # c"}),
        ("A='it\\'s'\n", {"A": "it's"}),
        ("A='a\\nb'\n", {"A": "a\\nb"}),
        ('A="a\\nb"\n', {"A": "a\nb"}),
        ('A="a\\tb\\\\"\n', {"A": "a\tb\\"}),
        ('A="say \\"x\\""\n', {"A": 'say "x"'}),
        ('A="\\0101"\n', {"A": "A"}),
        ('A="\\$B"\n', {"A": "$B"}),
        ('A="$$B"\n', {"A": "$B"}),
        ('A="one\ntwo"\nB=3\n', {"A": "one\ntwo", "B": "3"}),
        ("A=1\nB=$A-${A}\n", {"A": "1", "B": "1-1"}),
        ('A=1\nB="${A}${X:-d}"\n', {"A": "1", "B": "1d"}),
        ("B=$GIVEN\n", {"B": "given"}),
        ("GIVEN=file\nB=$GIVEN\n", {"GIVEN": "file", "B": "given"}),
        ("GIVEN\nMISSING\n", {"GIVEN": "given"}),
        ("GIVEN", {"GIVEN": "given"}),
        ("A=1\nA=2\n", {"A": "2"}),
        ("A.b-c[0]=1\n", {"A.b-c[0]": "1"}),
        ("A=b=c\n", {"A": "b=c"}),
        ("A=1\r\nB=2\r\n", {"A": "1", "B": "2"}),
        ("# c\rA=1\rB=\rGIVEN\rC='x\ry'\r", {"A": "1", "B": "", "GIVEN": "given", "C": "x\ny"}),
        ("# c\rA=\r\nB='x\ry'\n", {"A": "", "B": "x\ry"}),
        ("\ufeffA=1\n", {"A": "1"}),
        ('JSON={"a": 1}\n', {"JSON": '{"a": 1}'}),
    ],
    ids=repr,
)
def test_quotes_comments_escapes_and_references_are_parsed(
    text: str, expected: dict[str, str]
) -> None:
    """Quotes, comments, escapes, references and inheritance give what they must."""
    variables: dict[str, str] = {}
    parse_env(text.encode(), variables, _ENVIRONMENT.get)
    assert variables == expected


@pytest.mark.parametrize(
    ("content", "line", "told"),
    [
        (b"A=1\nB?=2\n", 2, "unexpected '?' in the variable's name"),
        (b"A B=1\n", 1, "the variable's name contains a space"),
        (b"A='one\ntwo\n", 1, "the quoted value of A is not closed"),
        (
            b"\rA=${B\n",
            2,
            "the value of A contains a malformed variable; put it in single quotes to keep it",
        ),
        (b"A=pa${ss?word}", 1, "required variable ss is missing a value"),
        (b"A=1\nB\0=\0", 2, "contains a NUL byte and may be UTF-16; save the file as UTF-8"),
        (b"A=1\nB=\xff\n", 2, "is not UTF-8; save the file as UTF-8"),
        ("A=1".encode("utf-16"), 1, "is not UTF-8; save the file as UTF-8"),
    ],
    ids=repr,
)
def test_a_malformed_env_file_is_reported_with_its_line(
    content: bytes, line: int, told: str
) -> None:
    """What is wrong is told with its line."""
    with pytest.raises(EnvFileError) as caught:
        parse_env(content, {}, _ENVIRONMENT.get)
    assert (caught.value.line, caught.value.message) == (line, told)


def test_the_raw_format_keeps_values_literal() -> None:
    """The raw format takes a line as it is."""
    variables: dict[str, str] = {}
    text = "# c\n A='x' # $B\nGIVEN\nMISSING\n\nC=\n"
    parse_raw_env(text.encode(), variables, _ENVIRONMENT.get)
    assert variables == {"A": "'x' # $B", "GIVEN": "given", "C": ""}
    with pytest.raises(EnvFileError, match="not start with a variable name"):
        parse_raw_env(b"A B=1\n", {}, _ENVIRONMENT.get)


def test_later_env_files_win_and_environment_overrides_them() -> None:
    """Later files win over earlier ones, and the service's own environment over all."""
    files = {
        "compose.yaml": (
            "services:\n  web:\n    image: x\n    environment: {A: own, N: }\n"
            "    env_file: [one.env, {path: two.env}, {path: no.env, required: false}]\n"
        ),
        "one.env": "A=1\nB=1\nC=1\n",
        "two.env": "B=2\nD=$A-$C-$B\nN=2\n",
    }
    web = service_of(files)
    expected = {"A": "own", "B": "2", "C": "1", "D": "own-1-2", "N": None}
    assert web["environment"] == expected
    assert web["env_file"][0] == {"path": "/shop/one.env"}
    assert web["env_file"][2] == {"path": "/shop/no.env", "required": False}
    assert service_of(files, environment={"N": "env"})["environment"]["N"] == "env"


def test_a_service_env_file_honours_the_raw_format() -> None:
    """`format: raw` is honoured."""
    text = "services:\n  web:\n    image: x\n    env_file: [{path: raw.env, format: raw}]\n"
    web = service_of({"compose.yaml": text, "raw.env": "A='$B'\n"})
    assert web["environment"] == {"A": "'$B'"}
    assert web["env_file"] == [{"format": "raw", "path": "/shop/raw.env"}]


def test_service_labels_override_label_files() -> None:
    """Labels come from files too; the service's own win."""
    files = {
        "compose.yaml": "services: {web: {image: x, label_file: [l], labels: {a: own}}}\n",
        "l": "a=1\nb=2\n",
    }
    assert service_of(files)["labels"] == {"a": "own", "b": "2"}


def test_an_oversized_env_file_is_refused(check_text) -> None:
    """An env file has a limit too."""
    files: dict[str, str | bytes] = {"compose.yaml": "services: {web: {image: x}}\n"}
    files[".env"] = b"A=" + b"x" * 2_000_000
    check_text(problems_of(files))


@pytest.mark.parametrize("text", ["${A:-1}", "$A", "${B}"])
def test_a_malformed_default_env_file_fails_only_if_its_variables_are_used(text) -> None:
    """It is an error if the project needs a variable that it names: Swarm reads no `.env`."""
    files = {
        "compose.yaml": f'services: {{web: {{image: x, command: "{text}"}}}}\n',
        ".env": "A=1\nif true; then\n",
    }
    if "A" in text:
        assert [str(each.position) for each in problems_of(files)] == [".env:2:1"]
    assert service_of(files, environment={"A": "a", "B": "b"})["command"]
