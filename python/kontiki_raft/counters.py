"""Counters."""

from . import _native
from ._native import decode
from ._waiting import Asynchronous, Blocking, call
from .pending import Pending


class _Counter:
    def __init__(self, client: _native.Structures, name: str) -> None:
        self._client = client
        self.name = name

    @call
    def add(self, amount: int = 1) -> Pending[int]:
        """Returns the new value."""
        return Pending(self._client.add(self.name, amount), decode)

    @call
    def set(self, value: int) -> Pending[None]:
        """Replaces the value."""
        return Pending(self._client.set(self.name, value), decode)

    @call
    def get(self) -> Pending[int]:
        """Returns the value."""
        return Pending(self._client.count(self.name), decode)


class Counter(_Counter, Blocking):
    """A number of 64 bits, which starts at 0."""


class AsyncCounter(_Counter, Asynchronous):
    """A `Counter` whose calls return a `Pending`."""
