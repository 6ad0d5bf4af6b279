"""Names and ids are validated, and errors suggest a valid name."""

from __future__ import annotations

import random

import pytest

from dray.errors import InvalidRequest
from dray.names import (
    DNS_LABEL_LENGTH_MAX,
    ID_BYTES,
    ID_LENGTH,
    RandomIds,
    check_label,
    check_project_name,
    check_service_name,
    dns_label,
    id_bytes,
    id_text,
    is_id,
    slot_name,
)

_LONGEST = "a" * DNS_LABEL_LENGTH_MAX


@pytest.mark.parametrize("name", ["a", "0", "a1", "web", "web-1", "a--b", "1", _LONGEST])
def test_a_valid_dns_label_is_accepted_unchanged(name: str) -> None:
    """A DNS label is returned as it is."""
    assert check_label(name, "project") == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "Web",
        "web_1",
        "-web-",
        "web.shop",
        "web\n",
        "wéb",
        "店",
        "---",
        "a" * 64,
    ],
    ids=repr,
)
def test_an_invalid_label_is_refused_with_a_suggestion(name: str, check_text) -> None:
    """A name that is not a label is refused with what is wrong and a name that is one."""
    with pytest.raises(InvalidRequest) as caught:
        check_label(name, "project")
    check_text(caught.value)


@pytest.mark.parametrize("name", ["shop", "my_shop", "my-shop-", "1_", _LONGEST])
def test_compose_project_names_are_accepted(name: str) -> None:
    """A folder such as `my_shop` gives its name to the project."""
    assert check_project_name(name) == name


@pytest.mark.parametrize(
    "name", ["", "Shop", "_shop", "my.shop", "shop\n", "é", "a" * 64], ids=repr
)
def test_invalid_project_names_are_refused(name: str, check_text) -> None:
    """It is said what a name may hold, and one that would do."""
    with pytest.raises(InvalidRequest) as caught:
        check_project_name(name)
    check_text(caught.value)


def test_the_error_for_a_huge_name_gives_its_length_and_stays_short() -> None:
    """A name of ten million characters makes a short message."""
    with pytest.raises(InvalidRequest) as caught:
        check_label("ü" * 10_000_000, "node")
    assert len(str(caught.value)) < 250
    assert "10000000 characters" in caught.value.message


@pytest.mark.parametrize("name", ["web", "Web", "web_1", "web.1", "_web", "-web", "WEB.", _LONGEST])
def test_compose_service_names_are_accepted(name: str) -> None:
    """Compose's names of services are kept as they are."""
    assert check_service_name(name) == name


@pytest.mark.parametrize(
    "name",
    [
        "",
        "a b",
        "web/1",
        "web\n",
        "wéb",
        "._-",
        "a" * 64,
    ],
    ids=repr,
)
def test_invalid_service_names_are_refused(name: str, check_text) -> None:
    """A name that Compose refuses, or that leaves no DNS label, is refused by name."""
    with pytest.raises(InvalidRequest) as caught:
        check_service_name(name)
    check_text(caught.value)


@pytest.mark.parametrize(
    ("name", "label"),
    [
        *(("web", "web"), ("Web_1", "web-1"), ("a..b", "a-b"), ("-a-", "a"), ("", ""), ("é", "")),
        *(("a" * 64, _LONGEST), ("a" * 62 + "-b", "a" * 62), ("İ", "i")),
    ],
)
def test_names_are_converted_to_valid_dns_labels(name: str, label: str) -> None:
    """Other characters become hyphens, none of them at an end, and the cut leaves none there."""
    assert dns_label(name) == label


@pytest.mark.parametrize(
    ("raw", "text"),
    [
        (b"\x00" * ID_BYTES, "a" * ID_LENGTH),
        (b"\xff" * ID_BYTES, "7" * (ID_LENGTH - 1) + "4"),
        (bytes(range(ID_BYTES)), "aaaqeayeaudaocajbifqydiob4"),
    ],
)
def test_ids_round_trip_between_text_and_bytes(raw: bytes, text: str) -> None:
    """The text and the bytes of an id stand for each other."""
    assert id_text(raw) == text
    assert id_bytes(text) == raw


@pytest.mark.parametrize(
    "text",
    [
        *("", "a" * 25, "a" * 27, "A" * 26, "a" * 25 + "b", "a" * 25 + "1", "a" * 26 + "\n"),
        *("a" * 25 + "=", "é" * 26, "a" * 25 + "\uff21", "a" * 1_000_000),
    ],
    ids=lambda text: f"{text[:30]!r}-{len(text)}",
)
def test_an_invalid_id_is_refused(text: str) -> None:
    """Text that no id has is refused, shortened, even when a base-32 decoder would take it."""
    assert not is_id(text)
    with pytest.raises(InvalidRequest, match="is not an id") as caught:
        id_bytes(text)
    assert len(caught.value.message) < 200


@pytest.mark.parametrize("length", [0, 15, 17])
def test_id_text_refuses_anything_but_16_bytes(length: int) -> None:
    """Only 16 bytes are an id."""
    with pytest.raises(InvalidRequest, match=f"this one has {length}"):
        id_text(b"\x00" * length)


def test_random_ids_are_unique_valid_and_reproducible_from_a_seed() -> None:
    """Two factories with one seed agree; the ids of one are distinct and well-formed."""
    first, second = (RandomIds(random.Random(7).getrandbits) for _ in range(2))
    ids = [first.new() for _ in range(1000)]
    assert ids == [second.new() for _ in range(1000)]
    assert len(set(ids)) == 1000
    assert all(map(is_id, ids))


def test_a_slot_name_is_the_service_name_a_dot_and_the_number() -> None:
    """A slot is its service and its number."""
    assert slot_name("web", 3) == "web.3"
