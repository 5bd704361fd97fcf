"""Maps, their watches, and held keys."""

import contextlib
import sys
from collections.abc import ItemsView, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Generic, NamedTuple

from . import _native, _runtime
from ._native import decode, encode_stored
from ._step import MAX_STEPS, _Step
from ._typing import V
from .claims import Terms, _Claim
from .endless import Endless
from .errors import Refused
from .pending import Pending, _PendingClaim

_NO_DEFAULT: Any = object()

if TYPE_CHECKING:

    class Versioned(NamedTuple, Generic[V]):
        value: V
        version: int

    class Changes(NamedTuple, Generic[V]):
        version: int
        is_complete: bool
        changed: dict[str, Versioned[V]]
        removed: list[str]

        def apply_to(self, copy: MutableMapping[str, V]) -> int: ...

else:  # Python 3.10 has no generic named tuples

    class Versioned(NamedTuple):
        value: Any
        version: int

    class Changes(NamedTuple):
        """If `is_complete`, `changed` is the whole map, and replaces a copy."""

        version: int
        is_complete: bool
        changed: dict[str, Versioned]
        removed: list[str]

        def apply_to(self, copy: MutableMapping[str, Any]) -> int:
            """Updates a copy of the map, and returns its new version."""
            for key in copy.keys() - self.changed.keys() if self.is_complete else self.removed:
                copy.pop(key, None)
            copy.update({key: found.value for key, found in self.changed.items()})
            return self.version


class HeldKey(_Claim):
    """A key that exists until `release`, the end of its `with` block, or that of its process."""

    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        _runtime.current().keep(claim)

    def release(self) -> Pending[None]:
        return self._finish()


# A frame, and the position of the instruction that it executes.
_Instruction = tuple[int, int]


def _instruction_of_caller() -> _Instruction:
    frame = sys._getframe(1).f_back
    return (id(frame), frame.f_lasti if frame else 0)


class _Keys(KeysView[str]):
    """`dict(map)` and `**map` iterate over these, and then read each key, all in one instruction.

    They receive the values of this iteration, so that they get one version of the map.
    """

    def __init__(self, keys: "Prefix[Any]", created_by: _Instruction) -> None:
        super().__init__(keys)
        self._keys, self._created_by = keys, created_by

    def __iter__(self) -> Iterator[str]:
        copy = self._keys.copy()
        keys = list(copy)
        if copy and _instruction_of_caller() == self._created_by:
            self._keys._being_copied[self._created_by] = copy
        return iter(keys)


class Prefix(Mapping[str, V]):
    """The keys of a map that start with a text, with their whole names.

    The operations of a mapping block. The methods that return a `Pending` do not.
    """

    def __init__(self, client: _native.Structures, name: str, prefix: str) -> None:
        self._client = client
        self.name = name
        self._prefix = prefix
        self._being_copied: dict[_Instruction, dict[str, V]] = {}

    def read(self, key: str) -> Pending[Versioned[V] | None]:
        call = self._client.get(self.name, key)
        convert = _versioned if key.startswith(self._prefix) else lambda _: None
        return Pending(call, convert)._for_caller(blocks_if_unused=False)

    def count(self) -> Pending[int]:
        """Returns the number of keys, without reading them."""
        return Pending(self._client.count_keys(self.name, self._prefix), decode)

    def times_left(self) -> Pending[dict[str, float]]:
        """Returns the seconds that each expiring key has left."""
        return Pending(self._client.times_left(self.name, self._prefix), decode)

    def remove_all(self) -> Pending[int]:
        """Removes all these keys in one command. Returns their number."""
        return Pending(self._client.remove_all(self.name, self._prefix), decode)

    def changes_since(self, version: int, key: str | None = None) -> Pending[Changes[V]]:
        """Waits for changes of all keys or one key. Version 0 returns everything at once."""
        self._check_key(key)
        return Pending(self._watch(version, key), _changes)

    def _check_key(self, key: str | None) -> None:
        if key is not None and not key.startswith(self._prefix):
            raise ValueError(f"the key {key!r} does not start with the prefix {self._prefix!r}")

    def _watch(self, version: int, key: str | None) -> _native.Call:
        if key is None:
            return self._client.changes_since(self.name, self._prefix, version)
        return self._client.key_changes_since(self.name, key, version)

    def watch(self, version: int = 0, key: str | None = None) -> Endless[Changes[V]]:
        """Returns the changes without end, for `for` or `async for`."""
        self._check_key(key)

        def advance(encoded: _native.EncodedChanges) -> Changes[V]:
            nonlocal version
            changes = _changes(encoded)
            version = changes.version
            return changes

        what, timeout = f"changes of the map {self.name!r}", self._client.timeout
        return Endless(lambda: Pending(self._watch(version, key), advance), what, timeout)

    def copy(self) -> dict[str, V]:
        """Returns all keys at one version."""
        return {key: found.value for key, found in self.changes_since(0).wait().changed.items()}

    def keys(self) -> KeysView[str]:
        return _Keys(self, _instruction_of_caller())

    def items(self) -> ItemsView[str, V]:
        return self.copy().items()

    def values(self) -> ValuesView[V]:
        return self.copy().values()

    def __getitem__(self, key: str) -> V:
        if self._being_copied:
            instruction = _instruction_of_caller()
            if key in (rest := self._being_copied.get(instruction, {})):
                if len(rest) == 1:
                    del self._being_copied[instruction]
                return rest.pop(key)
        found = self.read(key).wait()
        if found is None:
            raise KeyError(key)
        return found.value

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __len__(self) -> int:
        return self.count().wait()


class Map(Prefix[V], MutableMapping[str, V]):
    """A mapping whose operations block. The methods that return a `Pending` do not.

    Values are copies, and iteration reads the whole map. Only one client can `pop` a value, or win
    a `setdefault`. `update` and `clear` change as many keys together as fit into a transaction.
    """

    def __init__(self, client: _native.Structures, name: str, ttl: float | None) -> None:
        super().__init__(client, name, "")
        self._ttl = ttl
        # The keys that `popitem` tries next, so that it need not read the map for each one.
        self._keys_to_pop: list[str] = []

    def prefix(self, prefix: str) -> Prefix[V]:
        """Returns the keys that start with a text, to read and to watch them."""
        return Prefix(self._client, self.name, prefix)

    def put(self, key: str, value: V) -> Pending[int]:
        """Returns the new version."""
        call = self._client.put(self.name, key, encode_stored(value, "value"), self._ttl)
        return Pending(call, decode)

    def compare_and_set(self, key: str, version: int | None, value: V) -> Pending[int | None]:
        """Writes if the key has this version, or is absent for `None`. Returns the new version."""
        text = encode_stored(value, "value")
        call = self._client.compare_and_set(self.name, key, version, text, self._ttl)
        return Pending(call, decode)._for_caller(blocks_if_unused=False)

    def remove(self, key: str, version: int | None = None) -> Pending[bool]:
        """Removes the key, if it has this version. Returns whether it did."""
        return Pending(self._client.remove(self.name, key, version), decode)

    def time_left(self, key: str) -> Pending[float | None]:
        """Returns the seconds until a key expires, or `None` if it does not or is missing."""
        return Pending(self._client.time_left(self.name, key), decode)

    def renew(self, key: str, ttl: float) -> Pending[bool]:
        """Lets a key expire after `ttl` seconds, and wakes no watcher. False if it is missing."""
        return Pending(self._client.renew(self.name, key, ttl), decode)

    def hold(self, key: str, value: V) -> Pending[HeldKey]:
        """Sets a key that ends with its guard or its process. A long outage ends it, too.

        It takes over the key of another holder. But after this client has lost the key, it waits
        for the end of that holder, and a write to the key raises `Lost`.
        """
        name, text = self.name, encode_stored(value, "value")
        return _PendingClaim(
            lambda client: client.hold(name, key, text), HeldKey, self._client, f"the key {key!r}"
        )._for_caller(blocks_if_unused=True)

    def try_hold(self, key: str, value: V) -> Pending[HeldKey | None]:
        """Like `hold`, but the result is `None` if the key exists."""
        name, text = self.name, encode_stored(value, "value")
        return _PendingClaim(
            lambda client: client.try_hold(name, key, text),
            lambda output: None if isinstance(output, str) else HeldKey(output),
            self._client,
            f"the key {key!r}",
        )._for_caller(blocks_if_unused=False)

    def keep_holding(self, key: str, value: V) -> Terms[HeldKey]:
        """Holds the key for each round of a loop, without end. This suits a registry."""
        return Terms(lambda: self.hold(key, value), f"the key {key!r}", self._client.timeout)

    def __setitem__(self, key: str, value: V) -> None:
        self.put(key, value).wait()

    def __delitem__(self, key: str) -> None:
        if not self.remove(key).wait():
            raise KeyError(key)

    def pop(self, key: str, default: Any = _NO_DEFAULT) -> Any:
        while found := self.read(key).wait():
            if self.remove(key, found.version).wait():
                return found.value
        if default is _NO_DEFAULT:
            raise KeyError(key)
        return default

    def popitem(self) -> tuple[str, V]:
        while True:
            try:
                key = self._keys_to_pop.pop()
            except IndexError:
                keys = [*self.copy()]
                if not keys:
                    raise KeyError(f"the map {self.name!r} is empty") from None
                key, self._keys_to_pop = keys.pop(), keys
            with contextlib.suppress(KeyError):
                return key, self.pop(key)

    def setdefault(self, key: str, default: Any = None) -> Any:
        while not (found := self.read(key).wait()):
            if self.compare_and_set(key, None, default).wait():
                return default
        return found.value

    def update(self, other: Any = (), /, **values: V) -> None:
        items = dict(other.items() if isinstance(other, Mapping) else other, **values).items()
        texts = {key: encode_stored(value, "value") for key, value in items}
        self._write([_Step("put", self.name, *it, seconds=self._ttl) for it in texts.items()])

    def clear(self) -> None:
        self._write([_Step("remove", self.name, key) for key in self.copy()])

    def _write(self, steps: list[_Step], size: int = MAX_STEPS) -> None:
        """Commits the steps in transactions of this size, or in smaller ones after a refusal."""
        for start in range(0, len(steps), size):
            part = steps[start : start + size]
            if len(part) == 1:
                self._write_one(part[0])
                continue
            try:
                Pending(self._client.commit([], part), str).wait()
            except Refused:
                self._write(part, (len(part) + 1) // 2)

    def _write_one(self, step: _Step) -> None:
        if step.kind == "remove":
            self.remove(step.key).wait()
        else:
            Pending(self._client.put(self.name, step.key, step.json, self._ttl), str).wait()


def _versioned(text: str) -> Versioned[Any] | None:
    found = decode(text)
    return Versioned(*found) if found else None


def _changes(encoded: _native.EncodedChanges) -> Changes[Any]:
    version, is_complete, changed, removed = encoded.decode()
    changed = {key: Versioned(*found) for key, found in changed.items()}
    return Changes(version, is_complete, changed, removed)
