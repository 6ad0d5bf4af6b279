"""A dataclass that is finished on first use behaves like one that `dataclasses` makes."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import pickle
import subprocess
import sys
import types

import pytest

from dray.utils import lazy_dataclasses

SOURCE = """
from __future__ import annotations
from dataclasses import KW_ONLY, field
from typing import ClassVar, Generic, TypeVar

@dataclass(frozen=True, slots=True)
class Port:
    number: int
    protocol: str = "tcp"
    labels: tuple[str, ...] = field(default_factory=tuple)
    secret: str = field(default="", repr=False, compare=False)
    note: str = field(default="", hash=False)

    def __post_init__(self):
        if self.number < 0:
            raise ValueError(self.number)

@dataclass(frozen=True, slots=True)
class NamedPort(Port):
    name: str = "http"

@dataclass(slots=True)
class Queue(Generic[TypeVar("T")]):
    items: list[object] = field(default_factory=list)

@dataclass(frozen=True, slots=True)
class Limited:
    LIMIT: ClassVar[int] = 3
    size: int = 0
    _: KW_ONLY
    unit: str = "B"

@dataclass(frozen=True, slots=True, order=True)
class Version:
    major: int
"""

# Prints everything that `dataclasses` derives from each class of the programs.
DESCRIBE_ALL = """
import dataclasses, inspect, re, sys
from dray.utils import lazy_dataclasses
if sys.argv[1] == "lazy":
    lazy_dataclasses.install()
import dray.deploy.deployment, dray.node.server, dray.scheduler.server
for name, module in sorted(sys.modules.items()):
    for cls in list(vars(module).values()) if name.startswith("dray.") else ():
        if isinstance(cls, type) and cls.__module__ == name and dataclasses.is_dataclass(cls):
            fields = [(f.name, f.type, f.default, f.compare) for f in dataclasses.fields(cls)]
            defaults = [(p.name, p.kind) for p in inspect.signature(cls).parameters.values()]
            facts = cls, fields, defaults, cls.__dataclass_params__, cls.__match_args__
            slots = vars(cls).get("__slots__")
            print(re.sub("0x[0-9a-f]+", "", repr((*facts, slots, cls.__hash__ is None))))
"""


@pytest.fixture(params=[dataclasses.dataclass, lazy_dataclasses.dataclass], ids=["real", "lazy"])
def classes(request, monkeypatch):
    """A module of dray; each test also runs on the real decorator, which shows what is right."""
    module = types.ModuleType("dray.example")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    module.dataclass = request.param
    exec(SOURCE, vars(module))  # noqa: S102
    return module


def test_arguments_defaults_and_post_init(classes):
    """`__init__` has the fields as its parameters."""
    assert dataclasses.astuple(classes.Port(80, note="a")) == (80, "tcp", (), "", "a")
    assert classes.Queue().items is not classes.Queue().items
    parameters = inspect.signature(classes.Port).parameters
    assert list(parameters) == ["number", "protocol", "labels", "secret", "note"]
    assert (parameters["protocol"].default, parameters["protocol"].annotation) == ("tcp", "str")
    with pytest.raises(ValueError, match="-1"):
        classes.Port(-1)
    with pytest.raises(TypeError, match=r"Port.__init__\(\) missing 1 .* 'number'"):
        classes.Port()


def test_equality_hash_and_repr_follow_the_options_of_fields(classes):
    """A field that is hidden stays hidden, since it may be a secret."""
    port = classes.Port(80, secret="s", note="a")
    assert port == classes.Port(80, note="a") != classes.Port(80)
    assert port != classes.NamedPort(80, note="a")
    assert hash(port) == hash((80, "tcp", ()))
    assert repr(port) == "Port(number=80, protocol='tcp', labels=(), note='a')"
    queue = classes.Queue()
    queue.items = [queue]
    assert repr(queue) == "Queue(items=[...])"
    with pytest.raises(TypeError, match="unhashable"):
        hash(queue)


def test_a_frozen_instance_can_only_be_copied(classes):
    """Also with `pickle`, which workers use."""
    port = classes.Port(80, labels=("a",))
    with pytest.raises(dataclasses.FrozenInstanceError):
        port.number = 81
    with pytest.raises(dataclasses.FrozenInstanceError):
        del port.number
    assert not hasattr(port, "__dict__")
    assert copy.deepcopy(port) == pickle.loads(pickle.dumps(port)) == port  # noqa: S301
    assert dataclasses.replace(port, number=81) == classes.Port(81, labels=("a",))
    assert classes.Port.__match_args__[:2] == ("number", "protocol")


def test_subclasses_and_rare_features_work(classes):
    """They are left to `dataclasses`."""
    assert dataclasses.astuple(classes.NamedPort(80)) == (80, "tcp", (), "", "", "http")
    assert dataclasses.asdict(classes.Limited(1)) == {"size": 1, "unit": "B"}
    assert classes.Limited.LIMIT == 3
    assert classes.Version(1) < classes.Version(2)


@pytest.mark.parametrize(("module", "is_compiled"), [("dray.example", False), ("json", True)])
def test_only_drays_own_classes_wait_for_their_first_use(module, is_compiled):
    """Other packages may rely on details of `dataclasses`."""
    cls = type("Size", (), {"__module__": module, "__annotations__": {"bytes": "int"}})
    cls = lazy_dataclasses.dataclass(cls, frozen=True, slots=True)
    assert inspect.isfunction(vars(cls)["__init__"]) is is_compiled
    assert cls(1).bytes == 1
    assert inspect.isfunction(vars(cls)["__init__"])


def test_the_library_does_not_replace_the_decorator():
    """Only dray's programs do."""
    code = "import dataclasses, dray; dray.connect; print(dataclasses.dataclass.__module__)"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "dataclasses\n"


@pytest.mark.slow
def test_all_classes_of_the_programs_are_the_same_either_way():
    """The other tests in this process see only the real ones."""
    real, lazy = (
        subprocess.check_output(
            [sys.executable, "-c", DESCRIBE_ALL, mode], text=True, env={"PYTHONHASHSEED": "0"}
        ).splitlines()
        for mode in ("real", "lazy")
    )
    assert len(real) > 500
    assert lazy == real
