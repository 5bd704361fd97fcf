"""The only difference between the blocking classes and the asynchronous ones: how they wait.

A private base class describes each call once, as a method that returns a `Pending`. A subclass of
`Asynchronous` keeps this method, and a subclass of `Blocking` waits for its result.
"""

import asyncio
import functools
import inspect
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Concatenate, Generic, ParamSpec, TypeVar, cast, overload

from .pending import Pending

P = ParamSpec("P")
T = TypeVar("T")


class Waiting:
    async def _result(self, pending: Pending[T]) -> T:
        """Waits in the manner of this class, so that one coroutine serves both kinds."""
        return await pending


class Asynchronous(Waiting):
    pass


class Blocking(Waiting):
    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in dir(cls):
            if hasattr(getattr(cls, name, None), "_returns_pending"):
                setattr(cls, name, _with_wait(getattr(cls, name)))

    async def _result(self, pending: Pending[T]) -> T:
        return pending.wait()


if TYPE_CHECKING:

    class _Call(Generic[P, T]):
        @overload
        def __get__(self, instance: Blocking, owner: type) -> Callable[P, T]: ...
        @overload
        def __get__(self, instance: Asynchronous, owner: type) -> Callable[P, Pending[T]]: ...
        @overload
        def __get__(self, instance: None, owner: type) -> Callable[..., Any]: ...
        def __get__(self, instance: object, owner: type) -> Any: ...


def call(method: Callable[Concatenate[Any, P], Pending[T]]) -> "_Call[P, T]":
    """Marks a method for whose result the blocking classes wait."""
    vars(method)["_returns_pending"] = True
    return cast("_Call[P, T]", method)


def _with_wait(method: Callable[..., Pending[T]]) -> Callable[..., T]:
    @functools.wraps(method, updated=())
    def block(*args: object, **kwargs: object) -> T:
        check_may_block()
        return method(*args, **kwargs).wait()

    signature = inspect.signature(method)  # for `help`
    result = signature.return_annotation.__args__[0]
    vars(block)["__signature__"] = signature.replace(return_annotation=result)
    return block


def check_may_block(other_class: str = "AsyncSharedClient") -> None:
    if asyncio._get_running_loop() is not None:
        raise RuntimeError(
            f"this call would block the event loop. Use {other_class} here, and await its calls"
        )


def run(steps: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine of a blocking class. It never yields, because its waits block."""
    try:
        steps.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a blocking class has awaited a Pending")
