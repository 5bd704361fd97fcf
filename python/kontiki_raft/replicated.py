"""State machines that are Python classes."""

import copy
import inspect
import json
import sys
from collections.abc import Callable, Mapping
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    ParamSpec,
    Protocol,
    TypeVar,
    cast,
    overload,
)

from . import _native

P = ParamSpec("P")
R = TypeVar("R")

# The key in a snapshot that lists the attributes of `__init__` that a command has deleted. The list
# ends with a list of all attributes of `__init__`, because older nodes ignore it only there.
_DELETED = "(deleted)"
_TAGS: dict[str, type] = {"(dict)": dict, "(frozenset)": frozenset, "(set)": set, "(tuple)": tuple}

if TYPE_CHECKING:
    from .pending import Pending

    class _Method(Generic[P, R]):
        """For type checkers, a method returns a `Pending` if it is read from a class."""

        @overload
        def __get__(self, instance: None, owner: type) -> Callable[P, Pending[R]]: ...
        @overload
        def __get__(self, instance: object, owner: type | None = None) -> Callable[P, R]: ...
        def __get__(self, instance: object, owner: type | None = None) -> Any: ...


class _Decorator(Protocol):
    def __call__(self, method: Callable[Concatenate[Any, P], R], /) -> "_Method[P, R]": ...


@overload
def command(method: Callable[Concatenate[Any, P], R]) -> "_Method[P, R]": ...
@overload
def command(*, version: int) -> _Decorator: ...
def command(method: Callable[..., object] | None = None, *, version: int = 0) -> object:
    """Marks a method that changes the state. It runs on every node, and must be deterministic.

    Write `@command(version=2)` for a command that version 2 of your program has added. Its call
    raises `Refused` until the cluster has agreed on this `program_version`. Add such a command
    instead of a new argument.

    If the class of the receiving node or of the leader lacks the command, or its arguments do not
    fit, the call raises `Refused`, too. Any other node stops at it, because its state would differ.
    The node checks the outermost signature, so a decorator with `*args, **kwargs` hides the
    arguments.
    """
    if type(version) is not int or not 0 <= version < 2**32:
        raise ValueError(f"the version must be an integer from 0 to 2**32 - 1, not {version!r}")
    if method is None:
        return lambda method: _mark_command(method, version)
    return _mark_command(method, version)


def _mark_command(method: Callable[..., object], version: int) -> Callable[..., object]:
    vars(method).update(_kontiki_kind="command", _kontiki_version=version)
    return method


def query(method: Callable[Concatenate[Any, P], R]) -> "_Method[P, R]":
    """Marks a method that only reads the state. It runs on one node."""
    vars(method)["_kontiki_kind"] = "query"
    return cast("_Method[P, R]", method)


def kind_of(cls: type, name: str) -> str | None:
    """Returns whether a method is a command or a query."""
    return getattr(getattr(cls, name, None), "_kontiki_kind", None)


def version_of(cls: type, name: str) -> int:
    """Returns the program version that a command needs."""
    return int(getattr(getattr(cls, name), "_kontiki_version", 0))


def parameters_of(method: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Returns those of the outermost decorator, which may differ from those of the method."""
    options: dict[str, Any] = {}
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        # Evaluating an annotation would fail for a name that only type checkers import.
        options["annotation_format"] = Format.STRING
    return inspect.signature(method, follow_wrapped=False, **options).parameters


class _AgreedVersion:
    """Unlike a property, this lets a class have its own attribute with the same name."""

    def __get__(self, state: object, owner: type | None = None) -> int:
        return int(getattr(state, "_kontiki_version", 0))


class Replicated:
    """The base of a state machine. Its attributes are the state.

    They consist of dicts, lists, tuples, sets, texts, numbers, `bool` and `None`.

    Frozensets and other keys than texts work, too. The state must contain no list, set or dict
    twice, because a restored node would have two copies. `__init__` creates the initial state,
    which may contain existing data. It must be equal on the first voters.

    The nodes compare hashes of their states, and a node that differs takes the state of the
    others. The hash covers the attributes that are not empty, and ignores the order of the keys in
    a `dict`. Empty means `None`, `False`, zero, or an empty text or collection.

    A method `digest` that is no command or query replaces this hash. It returns an `int` or `bytes`
    that is equal for equal states in each process, so do not use Python's `hash`. After an
    exception in it, the node counts as unchecked. A state whose hash takes more than 50 ms is
    compared only on request. So is one with your own `snapshot` and no `digest`.

    The default `snapshot` records which attributes `__init__` sets. So these rules apply to a new
    version of `__init__`, but not to attributes that only commands create:

        - Let a new attribute be empty in `__init__`, and fill it in `on_program_version`. Until
          then, the old version restores the snapshots of the new one.
        - Never rename an attribute: give it the new name with a `property`.
        - To remove an attribute, empty it in `on_program_version`, and drop it in the next version.

    A node stops if its snapshot has an attribute that `__init__` no longer sets, unless it is empty
    and all new ones are empty, too. The node keeps its files, and names the attribute. The pytest
    fixture `replicated` tests an upgrade with `replicated.upgrade`.

    A class may keep its data in a database such as SQLite, with `snapshot`, `restore` and `digest`.
    Each start restores the newest snapshot, so `restore` must replace all data, and then migrate
    the schema. Hash the rows, because the files of equal databases differ. Methods run in another
    thread than `__init__`, so pass `check_same_thread=False`.
    """

    __slots__ = (
        "__dict__",
        "_kontiki_added",
        "_kontiki_former",
        "_kontiki_initial",
        "_kontiki_version",
        "log_position",
    )

    # The attributes after `__init__`, once a node has the object.
    _kontiki_initial: dict[str, object]
    # The attributes that `__init__` sets only in the version that has saved the last snapshot.
    _kontiki_former: list[str]
    # The attributes that `__init__` sets only in this version, and that are not empty.
    _kontiki_added: list[str]
    _kontiki_version: int

    program_version = _AgreedVersion()
    """The version of the program on which the cluster had agreed at the last applied entry."""

    log_position: tuple[int, int]
    """The index and the term of the command that is being applied."""

    def on_liveness_change(self, member: str, is_up: bool, index: int) -> None:
        """Called on every node when a member goes up or down. `index` is a fencing token."""

    def on_program_version(self, old: int, new: int) -> None:
        """Called at the same entry on every node when the agreed version rises. Migrate here.

        A new cluster rises from 0, and a deployment can skip versions, so test `old < 2 <= new`.
        An exception stops all nodes. A corrected build of the new version then repeats the call.
        """

    def on_member_tags(self, member: str, tags: dict[str, str]) -> None:
        """Called with the tags of a member that has any, usually before it is reported as up."""

    def on_tick(self, time: float, index: int) -> None:
        """Called with the cluster time in seconds, each second or at the interval of `tick_ms`."""

    def end_batch(self, index: int) -> None:
        """Called after the entries up to `index`, before their replies and before any query.

        A state in a database commits its transaction here. The nodes have different batches, so
        the state must not depend on them. Any exception stops the node.
        """

    def snapshot(self) -> bytes:
        """Saves the state. Define it and `restore` if the attributes have other types.

        A node whose snapshot fails has the health `snapshot_failed`, and cannot shorten its log. To
        show this earlier, a node checks the 1st, 2nd, 4th, ... call of each method, up to the
        1,024th of a command. It logs an error if the state cannot be saved. A query that has
        changed the state is undone, and raises `RuntimeError`. These checks need the default
        `snapshot`, and end when the state exceeds 1 MiB.
        """
        if any(vars(cls).get("__slots__") for cls in type(self).__mro__ if cls is not Replicated):
            raise TypeError("a class with __slots__ must define snapshot and restore")
        for cls in type(self).__mro__:
            for name, value in vars(cls).items():
                if isinstance(value, list | dict | set) and not name.startswith("__"):
                    raise TypeError(f"the class attribute {name} is not saved; set it in __init__")
        state = vars(self)
        if initial := list(getattr(self, "_kontiki_initial", ())):
            state = {**state, _DELETED: [*(it for it in initial if it not in state), initial]}
        return _native.encode_state(state, "state").encode()

    def restore(self, snapshot: bytes) -> None:
        """Replaces the whole state by a result of `snapshot`.

        An attribute that an older version of the class has not saved gets its initial value.

        If you have already renamed an attribute, move it here. The old version cannot restore the
        new snapshots, so there is no way back.

            def restore(self, snapshot: bytes) -> None:
                super().restore(snapshot)
                if "orders" in vars(self):
                    self.sales = vars(self).pop("orders")
        """
        state = attributes_in(snapshot)
        deleted = state.pop(_DELETED, ())
        initial = getattr(self, "_kontiki_initial", {})
        state = copy.deepcopy(initial) | state
        self.__dict__ = {name: value for name, value in state.items() if name not in deleted}
        saved = deleted[-1] if deleted and isinstance(deleted[-1], list) else []
        self._kontiki_former = [name for name in saved if name not in initial]
        self._kontiki_added = [name for name in initial if initial[name] and name not in saved]


def values_of(state: Replicated, is_over: Callable[[], bool]) -> bytes:
    """Returns the same bytes for equal states. An empty attribute counts as absent."""
    values = {name: value for name, value in vars(state).items() if value and name != _DELETED}
    return _native.encode_sorted_state(values, is_over).encode()


def attributes_in(snapshot: bytes) -> dict[str, Any]:
    """Decodes a result of `encode_state`, which describes the format."""
    if not snapshot.startswith(b"["):
        return dict(json.loads(snapshot))
    return dict(json.loads(snapshot, object_hook=_without_tag)[0])


def _without_tag(fields: dict[str, Any]) -> object:
    tag = next(iter(fields)) if len(fields) == 1 else ""
    return _TAGS[tag](fields[tag]) if tag in _TAGS else fields
