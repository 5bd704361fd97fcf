"""Calls the commands and queries of a replicated class."""

import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Annotated, Any, TypeAlias, TypedDict, TypeVar, overload

from . import _native, _outcome
from ._waiting import check_may_block
from .errors import RequestError
from .node import RaftNode, Remote, native_of
from .pending import Pending
from .replicated import Replicated, kind_of, parameters_of

S = TypeVar("S", bound=Replicated)

# The types of clients, as in `stock: ClientOf[Stock]`. Python cannot derive one class from the
# methods of another. So type checkers take a `Client` for an instance of the replicated class. They
# take an `AsyncClient` for the class itself, whose methods return a `Pending` (`_Method`).
ClientOf: TypeAlias = Annotated[S, "Client"]
AsyncClientOf: TypeAlias = type[S]

if TYPE_CHECKING:
    from typing_extensions import Unpack

    class _Options(TypedDict, total=False):
        timeout: float | None
        local: bool
        request_id: str | None


# The options that PySyncObj adds to each command.
_FOREIGN_OPTIONS = frozenset(["sync", "callback", "timeout"])


class _Client:
    """Implements both clients. In their classes, mypy would prefer `__init__` to `__new__`."""

    def __init__(
        self,
        cluster: RaftNode | Remote,
        state: type[Replicated] | None = None,
        *,
        timeout: float | None = None,
        local: bool = False,
        request_id: str | None = None,
    ) -> None:
        self._cluster = native_of(cluster)
        cls = state or getattr(cluster, "_state", None)
        if not (isinstance(cls, type) and issubclass(cls, Replicated)):
            raise TypeError("pass the replicated class, as in Client(cluster, Stock)")
        self._class = cls
        self._options = (timeout, local, request_id)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        kind = None if name == "_class" else kind_of(self._class, name)
        if kind is None:
            raise AttributeError(f"the replicated class has no command or query {name!r}")
        (timeout, local, request_id), cls = self._options, self._class
        convert = _reply if kind == "command" else _answer
        kind = "local" if kind == "query" and local else kind
        send = _native.Method(self._cluster, name, kind, request_id, timeout).send

        def call(*args: object, **kwargs: object) -> Pending[Any]:
            if kwargs and not _FOREIGN_OPTIONS.isdisjoint(kwargs):
                _check_options(cls, name, _FOREIGN_OPTIONS.intersection(kwargs))
            return Pending(send(args, kwargs), convert)

        def block(*args: object, **kwargs: object) -> Any:
            check_may_block("AsyncClient")
            return call(*args, **kwargs).wait()

        vars(self)[name] = method = block if isinstance(self, Client) else call
        return method


class Client(_Client):
    """Has one method for each command and query of the class. Each blocks until its result.

    `state` is needed unless the node was given a class. With `local`, queries read this node
    without asking the leader. With `request_id`, the client is for one command, which is applied
    once, even if it is sent again. Any other raises `Refused`.

    After `timeout` seconds, a command raises `Unavailable` or `Unknown`, and a query `Unavailable`.
    Type checkers take a client for an instance of the class, so they do not notice if you read a
    plain attribute from it.
    """

    if TYPE_CHECKING:

        @overload
        def __new__(  # type: ignore[misc]
            cls, cluster: RaftNode | Remote, state: type[S], **options: Unpack[_Options]
        ) -> ClientOf[S]: ...
        @overload
        def __new__(  # type: ignore[misc]
            cls, cluster: RaftNode[S], state: None = None, **options: Unpack[_Options]
        ) -> ClientOf[S]: ...
        def __new__(cls, *args: Any, **kwargs: Any) -> Any: ...


class AsyncClient(_Client):
    """A `Client` whose methods return a `Pending` at once. Commands take effect in their order."""

    if TYPE_CHECKING:

        @overload
        def __new__(  # type: ignore[misc]
            cls, cluster: RaftNode | Remote, state: type[S], **options: Unpack[_Options]
        ) -> AsyncClientOf[S]: ...
        @overload
        def __new__(  # type: ignore[misc]
            cls, cluster: RaftNode[S], state: None = None, **options: Unpack[_Options]
        ) -> AsyncClientOf[S]: ...
        def __new__(cls, *args: Any, **kwargs: Any) -> Any: ...


def _check_options(cls: type, name: str, options: frozenset[str]) -> None:
    """A caller with `callback=` does not wait, so it would never see the refusal."""
    parameters = parameters_of(getattr(cls, name))
    unknown = sorted(options.difference(parameters))
    if unknown and not any(it.kind == it.VAR_KEYWORD for it in parameters.values()):
        raise TypeError(
            f"{cls.__name__}.{name} has no parameter {unknown[0]!r}. A Client blocks, an "
            "AsyncClient returns a Pending, and both take a timeout when you create them"
        )


def _reply(output: tuple[int, int, str]) -> Any:
    outcome = _outcome.scan(output[2], 0)[0]
    # The node itself has answered the command, for example because an operator has skipped it.
    if isinstance(outcome, dict):
        error = RequestError(f"the command has no reply: {outcome['error']}")
        error.kind = "no_reply"
        raise error
    if len(outcome) == 1:
        return outcome[0]
    raise _outcome.exception_of(*outcome)


def _answer(output: tuple[int, int, str]) -> Any:
    return _reply((0, 0, json.loads(output[2])))
