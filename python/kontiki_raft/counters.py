"""Counters."""

from . import _native
from ._native import decode
from .pending import Pending


class Counter:
    """A number of 64 bits, which starts at 0."""

    def __init__(self, client: _native.Structures, name: str) -> None:
        self._client = client
        self.name = name

    def add(self, amount: int = 1) -> Pending[int]:
        """Returns the new value."""
        return Pending(self._client.add(self.name, amount), decode)

    def set(self, value: int) -> Pending[None]:
        return Pending(self._client.set(self.name, value), decode)

    def get(self) -> Pending[int]:
        return Pending(self._client.count(self.name), decode)
