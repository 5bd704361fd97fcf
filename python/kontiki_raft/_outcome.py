"""The reply of a Python state machine, as JSON.

It is `[value]`, or `[module, class, arguments, attributes]` for an exception.
"""

import contextlib
import json
import sys
from collections.abc import Callable
from types import MemberDescriptorType
from typing import Any

from ._native import encode
from .errors import CommandError

# The attribute with the text of an exception. The program `kontiki` recognizes an exception by it.
_TEXT = "__kontiki_text__"

# The parser inside `json.loads`, which takes a third of its time for a short text. It reads a text
# from a position without spaces, and returns the value and its end.
scan: Callable[[str, int], tuple[Any, int]] = vars(json.JSONDecoder())["scan_once"]


def find_cause(
    error: BaseException, matches: Callable[[BaseException], bool]
) -> BaseException | None:
    """Searches an exception, its causes and its members."""
    remaining: list[object] = [error]
    seen = set()
    while remaining:
        found = remaining.pop()
        if not isinstance(found, BaseException) or id(found) in seen:
            continue
        seen.add(id(found))
        remaining += [found.__cause__, found.__context__]
        with contextlib.suppress(Exception):  # an attribute may be a property of the program
            if matches(found):
                return found
            remaining += getattr(found, "exceptions", ())
    return None


def is_system_error(error: BaseException) -> bool:
    """Returns whether the error may come from the host."""
    sqlite3 = sys.modules.get("sqlite3")
    # The other errors of SQLite describe a statement or its data.
    if sqlite3 and type(error) in (sqlite3.DatabaseError, sqlite3.OperationalError):
        return getattr(error, "sqlite_errorname", None) != "SQLITE_ERROR"
    # Without a number, the program has raised it.
    if isinstance(error, OSError):
        return isinstance(error.errno, int)
    return isinstance(error, MemoryError | RecursionError)


def of_exception(error: BaseException) -> str:
    """Never raises. The entry stays in the log, so an error here would stop all nodes for good."""
    name = [text_of(type(error).__module__), text_of(type(error).__qualname__)]
    with contextlib.suppress(Exception):
        fields = {it: getattr(error, it, None) for it in _fields_of(type(error))}
        found = {key: it for key, it in fields.items() if it is not None} | vars(error)
        attributes = {text_of(key): _plain(it) for key, it in found.items()}
        arguments = [_plain(it) for it in error.args]
        return encode([*name, arguments, attributes | {_TEXT: text_of(error)}], "exception")
    return encode([*name, [text_of(error)], {_TEXT: text_of(error)}], "exception")


def _fields_of(cls: type) -> dict[str, MemberDescriptorType]:
    """Returns the attributes that are not in `vars`: slots, and those of `OSError`."""
    bases = [base for base in cls.__mro__ if base is OSError or "__slots__" in vars(base)]
    members = {name: it for base in bases for name, it in vars(base).items()}
    return {name: it for name, it in members.items() if isinstance(it, MemberDescriptorType)}


def _plain(value: object) -> object:
    """Returns the value, or its text if JSON cannot keep it."""
    try:
        encode([[value]], "")
    except TypeError:
        return text_of(value)
    return value


def text_of(value: object) -> str:
    try:
        return str(value).encode(errors="backslashreplace").decode()
    except Exception:
        return f"<{type(value).__name__}>"


def exception_of(module: str, name: str, args: list[Any], attributes: dict[str, Any]) -> Exception:
    """Imports nothing and runs no `__init__` of the program: the names come from the network."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    text = attributes.get(_TEXT, ", ".join(map(str, args)))
    if isinstance(found, type) and issubclass(found, Exception):
        with contextlib.suppress(Exception):
            error = _create(found, args, attributes)
            if _has_text(error, attributes.get(_TEXT)):
                return error
            # Its `__str__` needs an attribute that JSON could not keep.
            members = {
                "__module__": found.__module__,
                "__qualname__": found.__qualname__,
                "__str__": lambda self: text,
                "__reduce__": lambda self: (exception_of, (module, name, args, attributes)),
            }
            return _create(type(found.__name__, (found,), members), args, attributes)
    return CommandError(f"{module}.{name}: {text}")


def _create(cls: type[Exception], args: list[Any], attributes: dict[str, Any]) -> Exception:
    base = next(it for it in cls.__mro__ if it.__module__ == "builtins")
    error: Exception = base.__new__(cls, *args)
    with contextlib.suppress(TypeError):
        base.__init__(error, *args)  # type: ignore[misc]
    object.__setattr__(error, "args", tuple(args))  # a dataclass may be frozen
    fields = _fields_of(cls)
    for key, value in attributes.items():
        if key in fields:
            fields[key].__set__(error, value)
        elif key != _TEXT:
            vars(error)[key] = value
    return error


def _has_text(error: Exception, expected: str | None) -> bool:
    try:
        text = str(error)
    except Exception:
        return False
    # Python's own classes print their arguments, in which only tuples and quotes can differ.
    prints_arguments = type(error).__str__ in (BaseException.__str__, KeyError.__str__)
    return expected in (None, text) or prints_arguments
