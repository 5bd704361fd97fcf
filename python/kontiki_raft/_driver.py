"""Runs a replicated class for the native module."""

import contextlib
import hashlib
import json
from collections.abc import Callable
from typing import NamedTuple

from . import _legacy, _outcome
from ._native import encode_reply
from ._runtime import logger
from .errors import Fatal
from .replicated import Replicated, attributes_in, kind_of, parameters_of, values_of, version_of

# The early checks save the state, so they end when it is larger than this.
_MAX_CHECKED_BYTES = 1 << 20
# After so many calls of a command, the snapshots check it.
_MAX_CHECKED_CALLS = 1024


class Doubt(NamedTuple):
    """An error that may come from this host. The other voters decide whether it does."""

    error: str
    stops_old_nodes: bool


class Driver:
    """An exception that a method of the driver raises stops the node."""

    def __init__(self, create: Callable[[], object]) -> None:
        self._state = self._new_state(create)
        self._state.snapshot()  # refuses a state that cannot be saved before the node has any data
        self.digest(lambda: False)  # the same for a wrong `digest`
        self._has_checks = type(self._state).snapshot is Replicated.snapshot
        # The number of the last call of each method, and the commands that need no further check.
        self._calls: dict[str, int] = {}
        self._unchecked: set[str] = set()
        # The queries that have changed the state. Each of their calls is checked.
        self._changing: set[str] = set()

    @staticmethod
    def _new_state(create: Callable[[], object]) -> Replicated:
        state = create()
        if not isinstance(state, Replicated):
            raise TypeError(f"{type(state).__name__} is not a subclass of Replicated")
        if type(state).snapshot is Replicated.snapshot and not hasattr(state, "_kontiki_initial"):
            state._kontiki_initial = attributes_in(state.snapshot())
        return state

    def signatures(self) -> dict[str, object]:
        """Describes the commands, so that the node can check them without the GIL."""
        cls = type(self._state)
        names = [name for name in dir(cls) if kind_of(cls, name) == "command"]
        commands = {
            name: _signature(getattr(self._state, name)) | {"version": version_of(cls, name)}
            for name in names
        }
        return {"class_name": cls.__name__, "commands": commands}

    def set_version(self, version: int) -> None:
        self._state._kontiki_version = version

    def has_own_snapshot(self) -> bool:
        return type(self._state).snapshot is not Replicated.snapshot

    def has_end_batch(self) -> bool:
        cls = type(self._state)
        return cls.end_batch is not Replicated.end_batch and kind_of(cls, "end_batch") is None

    def end_batch(self, index: int) -> None:
        self._state.end_batch(index)

    def has_on_tick(self) -> bool:
        return type(self._state).on_tick is not Replicated.on_tick

    def snapshot(self) -> bytes:
        return self._state.snapshot()

    def restore(self, snapshot: bytes) -> None:
        """The check comes last, so that the `restore` of a subclass can move an attribute."""
        state = self._state
        state.restore(snapshot)
        former = getattr(state, "_kontiki_former", ()) if hasattr(state, "_kontiki_initial") else ()
        for name in former:
            # If a new attribute has data, it may replace the zero of a renamed one.
            if name in vars(state) and (vars(state)[name] or state._kontiki_added):
                raise Fatal(
                    f"{type(state).__name__}.__init__ does not set the attribute {name!r}, so its "
                    "data in the snapshot would be lost. If you have renamed or removed it, define "
                    "`restore`, and move or delete it after `super().restore(snapshot)`. If a "
                    "newer version of the class has added it, start that version"
                )

    def digest(self, is_over: Callable[[], bool]) -> int | None:
        """Returns `None` if only the bytes of the snapshot can be compared.

        The default digest raises soon after `is_over` has returned `True`.
        """
        cls = type(self._state)
        own = getattr(cls, "digest", None)
        if callable(own) and kind_of(cls, "digest") is None:
            content = own(self._state)
        elif not self.has_own_snapshot():
            content = values_of(self._state, is_over)
        else:
            return None
        if not isinstance(content, int | bytes):
            raise TypeError(f"{cls.__name__}.digest must return an int or bytes")
        content = hex(content).encode() if isinstance(content, int) else content
        return int.from_bytes(hashlib.sha256(content).digest()[:8], "little")

    def apply(self, call: str, index: int, term: int) -> str | tuple[str, Doubt]:
        """Returns the reply, together with a doubt if the command may have failed only here."""
        state = self._state
        state.log_position = (index, term)
        try:
            name, args, kwargs = _outcome.scan(call.lstrip(), 0)[0]
            # Further calls of Python functions would cost more than most commands.
            if name in self._unchecked:
                return encode_reply(getattr(state, name)(*args, **kwargs))
            # No helper function makes this call. It needs the same stack depth as the one above, or
            # only some nodes would have a `RecursionError`.
            method = self._method(name, "command")
            check = self._begin_check(name, "command")
            try:
                result = method(*args, **kwargs)
            finally:
                check()
            return encode_reply(result)
        except Fatal:
            raise
        except BaseException as error:
            reply = _outcome.of_exception(error)
            doubt = _doubt_of(error)
            return reply if doubt is None else (reply, doubt)
        finally:
            del state.log_position  # a restored node would not have it

    def answer(self, call: str) -> str:
        try:
            name, args, kwargs = json.loads(call)
            method = self._method(name, "query")
            check = self._begin_check(name, "query")
            try:
                result = method(*args, **kwargs)
            finally:
                check()
            return encode_reply(result)
        except Fatal:
            raise
        except BaseException as error:
            return _outcome.of_exception(error)

    def notify(self, method: str, *arguments: object) -> Doubt | None:
        """Returns a doubt if the hook may have failed only here."""
        try:
            check = self._begin_check(method, "hook")
            try:
                getattr(self._state, method)(*arguments)
            finally:
                check()
        except Fatal:
            raise
        except BaseException as error:
            logger.exception("%s has raised an exception", method)
            if method == "on_program_version":
                # No caller would learn that the migration is half done.
                raise Fatal(
                    f"{method} has raised {error!r}. Correct it, and start again"
                ) from error
            return _doubt_of(error)
        return None

    def _method(self, name: str, kind: str) -> Callable[..., object]:
        # A command fails here only if an old log has it. Its nodes have done the same.
        if kind_of(type(self._state), name) != kind:
            problem = f"{type(self._state).__name__} has no {kind} {name!r}"
            logger.error("%s", problem)
            raise AttributeError(problem)
        method: Callable[..., object] = getattr(self._state, name)
        return method

    def _begin_check(self, method: str, kind: str) -> Callable[[], None]:
        """Returns the check to run after a call. It logs a fault before the first snapshot would.

        These early checks cover the 1st, 2nd, 4th, ... call of each method.
        """
        earlier = self._calls[method] = self._calls.get(method, -1) + 1
        if kind == "command" and earlier >= _MAX_CHECKED_CALLS:
            self._unchecked.add(method)
        if earlier & (earlier + 1) and method not in self._changing:
            return lambda: None
        name = f"{type(self._state).__name__}.{method}"
        before = self._save(f"before {name}") if kind == "query" else None

        def check() -> None:
            after = self._save(f"after {name}")
            if before is not None and after != before and self._undo_query(before):
                self._changing.add(method)
                problem = (
                    f"the query {name} has changed the state of one node; make it a @command, or "
                    "keep its cache outside of the attributes"
                )
                logger.error("%s", problem)
                raise RuntimeError(problem)

        return check

    def _undo_query(self, before: bytes) -> bool:
        """Restores the state if the query has changed its digest. Returns whether it has."""
        changed = vars(self._state)
        changed_digest = self._digest_or_none()
        Replicated.restore(self._state, before)
        if self._digest_or_none() == changed_digest:
            self._state.__dict__ = changed  # for example, a cache that `digest` leaves out
            return False
        self._has_checks = True
        return True

    def _digest_or_none(self) -> int | None:
        with contextlib.suppress(Exception):
            return self.digest(lambda: False)
        return None

    def _save(self, when: str) -> bytes | None:
        if not self._has_checks:
            return None
        try:
            snapshot = self._state.snapshot()
        except Exception as error:
            self._has_checks = False
            logger.error("%s, the state cannot be saved, so snapshots will fail: %s", when, error)
            return None
        if len(snapshot) > _MAX_CHECKED_BYTES:
            self._has_checks = False
            return None
        return snapshot


def _doubt_of(error: BaseException) -> Doubt | None:
    cause = _outcome.find_cause(error, _outcome.is_system_error)
    if cause is None:
        return None
    old_cause = _outcome.find_cause(error, _legacy.stops_old_nodes)
    stops_old_nodes = old_cause is not None or isinstance(error, RecursionError)
    return Doubt(f"{type(cause).__name__}: {_outcome.text_of(cause)}", stops_old_nodes)


def _signature(method: Callable[..., object]) -> dict[str, object]:
    try:
        found = parameters_of(method).values()
    except (TypeError, ValueError):
        return {"parameters": [], "has_args": True, "has_kwargs": True}
    parameters = [
        {
            "name": it.name,
            "by_position": it.kind != it.KEYWORD_ONLY,
            "by_keyword": it.kind != it.POSITIONAL_ONLY,
            "is_required": it.default is it.empty,
        }
        for it in found
        if it.kind not in (it.VAR_POSITIONAL, it.VAR_KEYWORD)
    ]
    return {
        "parameters": parameters,
        "has_args": any(it.kind == it.VAR_POSITIONAL for it in found),
        "has_kwargs": any(it.kind == it.VAR_KEYWORD for it in found),
    }
