"""Runs a replicated class for the native module."""

import hashlib
import json
from collections.abc import Callable

from . import _outcome
from ._native import encode_reply
from ._runtime import logger
from .errors import Fatal
from .replicated import Replicated, attributes_in, kind_of, parameters_of, values_of

# These depend on the machine, so the other nodes may have applied the command.
_FATAL = (Fatal, MemoryError, RecursionError)
# The early checks save the state, so they end when it is larger than this.
_MAX_CHECKED_BYTES = 1 << 20
# After so many calls of a command, the snapshots check it.
_MAX_CHECKED_CALLS = 1024


class Driver:
    """An exception that a method of the driver raises stops the node."""

    def __init__(self, create: Callable[[], object]) -> None:
        self._state = self._new_state(create)
        self._state.snapshot()  # refuses a state that cannot be saved before the node has any data
        self.digest()  # the same for a wrong `digest`
        self._has_checks = type(self._state).snapshot is Replicated.snapshot
        # The number of the last call of each method, and the commands that need no further check.
        self._calls: dict[str, int] = {}
        self._unchecked: set[str] = set()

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
        commands = {name: _signature(getattr(self._state, name)) for name in names}
        return {"class_name": cls.__name__, "commands": commands}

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
            if vars(state).get(name):
                raise Fatal(
                    f"{type(state).__name__}.__init__ does not set the attribute {name!r}, so its "
                    "data in the snapshot would be lost. If you have renamed or removed it, define "
                    "`restore`, and move or delete it after `super().restore(snapshot)`. If a "
                    "newer version of the class has added it, start that version"
                )

    def digest(self) -> int | None:
        """Returns `None` if only the bytes of the snapshot can be compared."""
        cls = type(self._state)
        own = getattr(cls, "digest", None)
        if callable(own) and kind_of(cls, "digest") is None:
            content = own(self._state)
        elif cls.snapshot is Replicated.snapshot:
            try:
                content = values_of(self._state)
            except (TypeError, ValueError, RecursionError):
                return None  # the snapshot fails too, and its error has the path of the value
        else:
            return None
        if not isinstance(content, int | bytes):
            raise TypeError(f"{cls.__name__}.digest must return an int or bytes")
        content = hex(content).encode() if isinstance(content, int) else content
        return int.from_bytes(hashlib.sha256(content).digest()[:8], "little")

    def apply(self, call: str, index: int, term: int) -> str:
        state = self._state
        state.log_position = (index, term)
        try:
            name, args, kwargs = _outcome.scan(call.lstrip(), 0)[0]
            # Further calls of Python functions would cost more than most commands.
            if name in self._unchecked:
                return encode_reply(getattr(state, name)(*args, **kwargs))
            return self._run(name, "command", args, kwargs)
        except _FATAL:
            raise
        except BaseException as error:
            _stop_if_local(error)
            return _outcome.of_exception(error)
        finally:
            del state.log_position  # a restored node would not have it

    def answer(self, call: str) -> str:
        try:
            name, args, kwargs = json.loads(call)
            return self._run(name, "query", args, kwargs)
        except _FATAL:
            raise
        except BaseException as error:
            return _outcome.of_exception(error)

    def notify(self, method: str, *arguments: object) -> None:
        try:
            self._checked(method, "hook", lambda: getattr(self._state, method)(*arguments))
        except _FATAL:
            raise
        except BaseException as error:
            _stop_if_local(error)
            logger.exception("%s has raised an exception", method)

    def _run(self, name: str, kind: str, args: list[object], kwargs: dict[str, object]) -> str:
        # A command fails here only if an old log has it. Its nodes have done the same.
        if kind_of(type(self._state), name) != kind:
            problem = f"{type(self._state).__name__} has no {kind} {name!r}"
            logger.error("%s", problem)
            raise AttributeError(problem)
        method = getattr(self._state, name)
        return encode_reply(self._checked(name, kind, lambda: method(*args, **kwargs)))

    def _checked(self, method: str, kind: str, run: Callable[[], object]) -> object:
        """Logs a fault that would otherwise show only at the first snapshot, or never.

        These early checks cover the 1st, 2nd, 4th, ... call of each method.
        """
        earlier = self._calls[method] = self._calls.get(method, -1) + 1
        if kind == "command" and earlier >= _MAX_CHECKED_CALLS:
            self._unchecked.add(method)
        if earlier & (earlier + 1):
            return run()
        name = f"{type(self._state).__name__}.{method}"
        before = self._save(f"before {name}") if kind == "query" else None
        try:
            return run()
        finally:
            after = self._save(f"after {name}")
            if before is not None and after != before:
                self._has_checks = False
                problem = "the query %s has changed the state of one node; make it a @command"
                logger.error(problem, name)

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


def _stop_if_local(error: BaseException) -> None:
    """Stops at an error of this machine, because the other nodes may have applied the command."""
    if (cause := _outcome.system_error_in(error)) is not None:
        raise Fatal(f"the system has reported {type(cause).__name__}: {cause}") from error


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
