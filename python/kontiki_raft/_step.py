"""A step of a transaction, as the native module reads it."""

from typing import NamedTuple

# Maximum number of steps in a transaction.
MAX_STEPS = 128


class _Step(NamedTuple):
    kind: str
    name: str
    key: str = ""
    json: str = ""
    number: int = 0
    seconds: float | None = None
