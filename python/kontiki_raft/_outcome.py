"""The reply of a Python state machine, as JSON.

It is `[value]`, or `[module, class, arguments, attributes]` for an exception.
"""

import contextlib
import sys
from typing import Any

from ._native import encode
from .errors import CommandError


def of_value(value: object) -> str:
    return f"[{encode(value, 'reply')}]"


def of_exception(error: BaseException) -> str:
    name = [type(error).__module__, type(error).__qualname__]
    with contextlib.suppress(TypeError):
        return encode([*name, error.args, vars(error)], "exception")
    # The entry stays in the log, so an error here would stop all nodes for good.
    with contextlib.suppress(Exception):
        return encode([*name, [str(error)], {}], "exception")
    return encode([*name, [], {}], "exception")


def result_of(outcome: list[Any]) -> Any:
    """Returns the value, or raises the exception."""
    if len(outcome) == 1:
        return outcome[0]
    raise _exception(*outcome)


def _exception(module: str, name: str, args: list[Any], attributes: dict[str, Any]) -> Exception:
    """Imports nothing and runs no `__init__` of the program: the names come from the network."""
    found: Any = sys.modules.get(module)
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    if isinstance(found, type) and issubclass(found, Exception):
        with contextlib.suppress(TypeError):
            error = found(*args) if module == "builtins" else found.__new__(found)
            error.args = tuple(args)
            vars(error).update(attributes)
            return error
    return CommandError(f"{module}.{name}: {', '.join(map(str, args))}")
