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

# The result codes of SQLite that depend on the machine. Python 3.10 reports only their texts.
_SQLITE_FAULTS = {
    3: "access permission denied",
    5: "database is locked",
    8: "attempt to write a readonly database",
    10: "disk I/O error",
    11: "database disk image is malformed",
    13: "database or disk is full",
    14: "unable to open database file",
    15: "locking protocol",
    26: "file is not a database",
}

# The parser inside `json.loads`, which takes a third of its time for a short text. It reads a text
# from a position without spaces, and returns the value and its end.
scan: Callable[[str, int], tuple[Any, int]] = vars(json.JSONDecoder())["scan_once"]


def system_error_in(error: BaseException) -> BaseException | None:
    """Returns an error of the system among an exception, its causes and its members."""
    remaining: list[object] = [error]
    seen = set()
    while remaining:
        found = remaining.pop()
        if not isinstance(found, BaseException) or id(found) in seen:
            continue
        seen.add(id(found))
        remaining += [found.__cause__, found.__context__]
        with contextlib.suppress(Exception):  # an attribute may be a property of the program
            if _is_system_error(found):
                return found
            remaining += getattr(found, "exceptions", ())
    return None


def _is_system_error(error: BaseException) -> bool:
    if isinstance(error, OSError):
        return isinstance(error.errno, int)
    if "sqlite3" in sys.modules and isinstance(error, sys.modules["sqlite3"].Error):
        if sys.version_info < (3, 11):
            return str(error) in _SQLITE_FAULTS.values()
        code = getattr(error, "sqlite_errorcode", 0)
        return code & 0xFF in _SQLITE_FAULTS  # the higher bits have details
    return isinstance(error, MemoryError)


def of_exception(error: BaseException) -> str:
    """Never raises. The entry stays in the log, so an error here would stop all nodes for good."""
    name = [_text(type(error).__module__), _text(type(error).__qualname__)]
    with contextlib.suppress(Exception):
        fields = {it: getattr(error, it, None) for it in _fields_of(type(error))}
        found = {key: it for key, it in fields.items() if it is not None} | vars(error)
        attributes = {_text(key): _plain(it) for key, it in found.items()}
        arguments = [_plain(it) for it in error.args]
        return encode([*name, arguments, attributes | {_TEXT: _text(error)}], "exception")
    return encode([*name, [_text(error)], {_TEXT: _text(error)}], "exception")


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
        return _text(value)
    return value


def _text(value: object) -> str:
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
