"""Maps, their watches, and held keys."""

import contextlib
from collections.abc import Callable, ItemsView, Iterator, Mapping, MutableMapping, ValuesView
from typing import TYPE_CHECKING, Any, Generic, NamedTuple, TypeVar

from . import _native, _runtime
from ._native import decode, encode_stored
from ._step import MAX_STEPS, _Step
from ._typing import V
from ._waiting import Asynchronous, Blocking, Waiting, call, check_may_block, run
from .claims import AsyncTerms, Terms, _AsyncClaim, _BlockingClaim, _Claim
from .endless import AsyncEndless, Endless
from .errors import Refused
from .pending import Pending, _PendingClaim, limited

K = TypeVar("K", bound="_HeldKey")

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


class _HeldKey(_Claim):
    def __init__(self, claim: _native.Claim) -> None:
        super().__init__(claim)
        _runtime.current().keep(claim)

    @call
    def release(self) -> Pending[None]:
        """Removes the key. Raises `Lost` if it was lost before."""
        return self._finish()


class HeldKey(_HeldKey, _BlockingClaim):
    """A key that exists until `release`, the end of its `with` block, or that of its process."""


class AsyncHeldKey(_HeldKey, _AsyncClaim):
    """A `HeldKey` for `async with`, whose calls return a `Pending`."""


class _Prefix(Waiting, Generic[V]):
    def __init__(self, client: _native.Structures, name: str, prefix: str) -> None:
        self._client = client
        self.name = name
        self._prefix = prefix

    @call
    def read(self, key: str) -> Pending[Versioned[V] | None]:
        """Returns the value with its version, or `None` if the key is missing."""
        sent = self._client.get(self.name, key)
        return Pending(sent, _versioned if key.startswith(self._prefix) else lambda _: None)

    @call
    def count(self) -> Pending[int]:
        """Returns the number of keys, without reading them."""
        return Pending(self._client.count_keys(self.name, self._prefix), decode)

    @call
    def times_left(self) -> Pending[dict[str, float]]:
        """Returns the seconds that each expiring key has left."""
        return Pending(self._client.times_left(self.name, self._prefix), decode)

    @call
    def remove_all(self) -> Pending[int]:
        """Removes all these keys in one command. Returns their number."""
        return Pending(self._client.remove_all(self.name, self._prefix), decode)

    @call
    def changes_since(
        self, version: int, key: str | None = None, *, timeout: float | None = None
    ) -> Pending[Changes[V]]:
        """Waits for changes of all keys or one key. Version 0 returns everything at once."""
        self._check_key(key)
        client, limit = limited(self._client, timeout)
        return Pending(self._watch(client, version, key), _changes, limit)

    def _check_key(self, key: str | None) -> None:
        if key is not None and not key.startswith(self._prefix):
            raise ValueError(f"the key {key!r} does not start with the prefix {self._prefix!r}")

    def _watch(self, client: _native.Structures, version: int, key: str | None) -> _native.Call:
        if key is None:
            return client.changes_since(self.name, self._prefix, version)
        return client.key_changes_since(self.name, key, version)

    def _all_changes(
        self, version: int, key: str | None
    ) -> tuple[Callable[[], Pending[Changes[V]]], str, float | None]:
        """Returns the arguments of `Endless`."""
        self._check_key(key)

        def advance(encoded: _native.EncodedChanges) -> Changes[V]:
            nonlocal version
            changes = _changes(encoded)
            version = changes.version
            return changes

        what, client = f"changes of the map {self.name!r}", self._client
        return lambda: Pending(self._watch(client, version, key), advance), what, client.timeout


class Prefix(_Prefix[V], Blocking, Mapping[str, V]):
    """The keys of a map that start with a text, with their whole names."""

    def watch(self, version: int = 0, key: str | None = None) -> Endless[Changes[V]]:
        """Returns the changes without end."""
        return Endless(*self._all_changes(version, key))

    def copy(self) -> dict[str, V]:
        """Returns all keys at one version. `dict(map)` would read them one by one."""
        return {key: found.value for key, found in self.changes_since(0).changed.items()}

    def items(self) -> ItemsView[str, V]:
        """Returns the keys and values of a `copy`."""
        return self.copy().items()

    def values(self) -> ValuesView[V]:
        """Returns the values of a `copy`."""
        return self.copy().values()

    def __getitem__(self, key: str) -> V:
        found = self.read(key)
        if found is None:
            raise KeyError(key)
        return found.value

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __len__(self) -> int:
        return self.count()


class AsyncPrefix(_Prefix[V], Asynchronous):
    """A `Prefix` whose calls return a `Pending`. It is no mapping."""

    def watch(self, version: int = 0, key: str | None = None) -> AsyncEndless[Changes[V]]:
        """Returns the changes without end."""
        return AsyncEndless(*self._all_changes(version, key))


class _Map(_Prefix[V], Generic[K, V]):
    _key_class: type[K]

    def __init__(self, client: _native.Structures, name: str, ttl: float | None) -> None:
        super().__init__(client, name, "")
        self._ttl = ttl
        # The keys that `popitem` tries next, so that it need not read the map for each one.
        self._keys_to_pop: list[str] = []

    @call
    def put(self, key: str, value: V) -> Pending[int]:
        """Returns the new version."""
        text = encode_stored(value, "value")
        return Pending(self._client.put(self.name, key, text, self._ttl), decode)

    @call
    def compare_and_set(self, key: str, version: int | None, value: V) -> Pending[int | None]:
        """Writes if the key has this version, or is absent for `None`. Returns the new version."""
        text = encode_stored(value, "value")
        sent = self._client.compare_and_set(self.name, key, version, text, self._ttl)
        return Pending(sent, decode)

    async def _modify(self, key: str, function: Callable[[V], V], default: V) -> V:
        initial = None if default is _NO_DEFAULT else encode_stored(default, "default")
        while True:
            found = await self._result(_Map.read(self, key))
            if found is None and initial is None:
                raise KeyError(key)
            # Each attempt gets its own copy of the default, because the function may change it.
            value = function(found.value if found else decode(initial or ""))
            if value is None:
                raise TypeError("the function must return the new value, which cannot be None")
            if await self._result(
                _Map.compare_and_set(self, key, found.version if found else None, value)
            ):
                return value

    @call
    def remove(self, key: str, version: int | None = None) -> Pending[bool]:
        """Removes the key, if it has this version. Returns whether it did."""
        return Pending(self._client.remove(self.name, key, version), decode)

    @call
    def time_left(self, key: str) -> Pending[float | None]:
        """Returns the seconds until a key expires, or `None` if it does not or is missing."""
        return Pending(self._client.time_left(self.name, key), decode)

    @call
    def renew(self, key: str, ttl: float, version: int | None = None) -> Pending[bool]:
        """Lets a key expire after `ttl` seconds, and wakes no watcher.

        The result is false if the key is missing, or does not have the given `version`.
        """
        return Pending(self._client.renew(self.name, key, ttl, version), decode)

    @call
    def hold(self, key: str, value: V, *, timeout: float | None = None) -> Pending[K]:
        """Sets a key that ends with its guard or its process. A long outage ends it, too.

        It takes over the key of another holder. But after this client has lost the key, it waits
        for the end of that holder, and a write to the key raises `Lost`.
        """
        client, limit = limited(self._client, timeout)
        sent = client.hold(self.name, key, encode_stored(value, "value"))
        return _PendingClaim(sent, self._key_class, client, f"the key {key!r}", limit)

    @call
    def try_hold(self, key: str, value: V) -> Pending[K | None]:
        """Like `hold`, but the result is `None` if the key exists."""
        return _PendingClaim(
            self._client.try_hold(self.name, key, encode_stored(value, "value")),
            lambda output: None if isinstance(output, str) else self._key_class(output),
            self._client,
            f"the key {key!r}",
        )


class AsyncMap(_Map[AsyncHeldKey, V], AsyncPrefix[V]):
    """A `Map` whose calls return a `Pending`. It is no mapping."""

    _key_class = AsyncHeldKey

    def prefix(self, prefix: str) -> AsyncPrefix[V]:
        """See `Map.prefix`."""
        return AsyncPrefix(self._client, self.name, prefix)

    async def modify(self, key: str, function: Callable[[V], V], default: V = _NO_DEFAULT) -> V:
        """See `Map.modify`. This is a coroutine, because the function runs in your task."""
        return await self._modify(key, function, default)

    def keep_holding(self, key: str, value: V) -> AsyncTerms[AsyncHeldKey]:
        """See `Map.keep_holding`."""
        return AsyncTerms(lambda: self.hold(key, value), f"the key {key!r}", self._client.timeout)


class Map(_Map[HeldKey, V], Prefix[V], MutableMapping[str, V]):
    """A mapping whose values are copies. To change one, use `modify`.

    Iteration reads the whole map. Only one client can `pop` a value, or win a `setdefault`.
    `update` and `clear` change as many keys together as fit into a transaction.
    """

    _key_class = HeldKey

    def prefix(self, prefix: str) -> Prefix[V]:
        """Returns the keys that start with a text, to read and to watch them."""
        return Prefix(self._client, self.name, prefix)

    def modify(self, key: str, function: Callable[[V], V], default: V = _NO_DEFAULT) -> V:
        """Replaces a value by `function(value)` atomically, and returns the new value.

        The function runs again if another client has changed the key meanwhile. For a missing key,
        it receives `default`. Without one, the call raises `KeyError`.
        """
        check_may_block()
        return run(self._modify(key, function, default))

    def keep_holding(self, key: str, value: V) -> Terms[HeldKey]:
        """Holds the key for each round of a loop, without end. This suits a registry."""
        what = f"the key {key!r}"
        return Terms(lambda: _Map.hold(self, key, value), what, self._client.timeout)

    def __setitem__(self, key: str, value: V) -> None:
        self.put(key, value)

    def __delitem__(self, key: str) -> None:
        if not self.remove(key):
            raise KeyError(key)

    def pop(self, key: str, default: Any = _NO_DEFAULT) -> Any:
        while found := self.read(key):
            if self.remove(key, found.version):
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
        while not (found := self.read(key)):
            if self.compare_and_set(key, None, default):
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
        check_may_block()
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
            self.remove(step.key)
        else:
            Pending(self._client.put(self.name, step.key, step.json, self._ttl), str).wait()


def _versioned(text: str) -> Versioned[Any] | None:
    found = decode(text)
    return Versioned(*found) if found else None


def _changes(encoded: _native.EncodedChanges) -> Changes[Any]:
    version, is_complete, changed, removed = encoded.decode()
    changed = {key: Versioned(*found) for key, found in changed.items()}
    return Changes(version, is_complete, changed, removed)
