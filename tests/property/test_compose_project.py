"""The conversion is deterministic, blind to the order of keys, and drops nothing."""

from __future__ import annotations

from typing import Any, Final

from hypothesis import example, given
from hypothesis import strategies as st

from dray.compose.schema.support import KEY_SUPPORT_TABLE
from tests.property.compose_strategies import SERVICE, SERVICES, TEXT, TOP
from tests.support.compose_configs import a_config, project_of

_ANY: Final = st.recursive(
    st.none() | st.booleans() | st.integers(-5, 70_000) | st.floats(allow_nan=False) | TEXT,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXT, inner, max_size=3),
    max_leaves=8,
)


def _shuffled(value: Any, draw: Any) -> Any:
    """Return an equal value with the keys of all mappings in another order."""
    if isinstance(value, dict):
        keys = draw(st.permutations(sorted(value)))
        return {key: _shuffled(value[key], draw) for key in keys}
    if isinstance(value, list):
        return [_shuffled(item, draw) for item in value]
    return value


@given(SERVICES, TOP, st.data())
def test_the_order_of_keys_does_not_matter(
    service: dict[str, Any], top: dict[str, Any], data: st.DataObject
) -> None:
    """The same config, in any order of keys, gives the same project and the same findings."""
    config = a_config(service, **top)
    first = project_of(config)
    assert project_of(config) == first
    assert project_of(_shuffled(config, data.draw)) == first


@given(SERVICES, TOP)
def test_no_key_of_a_valid_service_is_reported_as_unknown(
    service: dict[str, Any], top: dict[str, Any]
) -> None:
    """Every key is read, refused, at fault or listed as ignored; the walk finds none left over."""
    result = project_of(a_config(service, **top))
    unknown = [each for each in result.unsupported_keys if "does not know this key" in each.message]
    assert unknown == []


@given(SERVICES, st.data())
def test_an_unknown_key_is_always_refused(service: dict[str, Any], data: st.DataObject) -> None:
    """A key that the table does not have is told wherever it is put."""
    config: dict[str, Any] = a_config(service)
    web = config["services"]["web"]
    places = [config, web, *(web[key] for key in ("deploy", "healthcheck", "x-dray") if key in web)]
    place = data.draw(st.sampled_from(places))
    place["no_such_key"] = data.draw(TEXT)
    result = project_of(config)
    told = [*result.unsupported_keys, *result.deploy_errors, *result.load_errors]
    assert any(each.path.endswith("no_such_key") for each in told)


@given(SERVICES)
def test_allow_ignored_turns_every_unsupported_key_into_an_ignored_key(
    service: dict[str, Any],
) -> None:
    """What --allow-ignored leaves out is what was refused, and no more."""
    config = a_config(service)
    strict = project_of(config)
    lenient = project_of(config, allow_ignored=True)
    assert lenient.unsupported_keys == ()
    left_out = {each.path for each in lenient.ignored_keys}
    assert {each.path for each in strict.unsupported_keys} <= left_out


@given(st.dictionaries(st.sampled_from([*SERVICE, "gpus", "secrets", "build"]), _ANY))
def test_converting_a_service_with_arbitrary_values_never_raises(service: dict[str, Any]) -> None:
    """Values of any shape end in findings, never in an exception."""
    result = project_of(a_config(service))
    assert result.project.services[0].name == "web"


_PATHS: Final = [
    row.path.replace("[]", ".[]").split(".")
    for row in KEY_SUPPORT_TABLE
    if "." in row.path or row.path == "x-dray"
]


def _put(around: Any, steps: list[str], value: Any) -> None:
    """Put a value at a path of the table, making what is around it."""
    step, *rest = steps
    if isinstance(around, list):
        if not around:
            around.append({} if rest else value)
        inner, rest = around[0], rest
    else:
        key = "web" if step == "*" else step
        empty: Any = [] if rest[:1] == ["[]"] else {}
        inner = around.setdefault(key, empty if rest else value)
    if rest and isinstance(inner, dict | list):
        _put(inner, rest, value)


@example([(["services", "*", "volumes_from"], True)])
@given(st.lists(st.tuples(st.sampled_from(_PATHS), _ANY), min_size=1, max_size=6))
def test_converting_an_arbitrary_value_at_any_key_never_raises(
    told: list[tuple[list[str], Any]],
) -> None:
    """A value of any shape at any key of the table ends in findings, never in an exception."""
    config: dict[str, Any] = {"name": "shop", "services": {"web": {"image": "nginx"}}}
    for steps, value in told:
        _put(config, steps, value)
    if isinstance(config["services"], dict):
        result = project_of(config)
        assert [each for each in result.deploy_errors if not each.message] == []
        assert project_of(config) == result
