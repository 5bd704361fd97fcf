"""Type variables that are `Any` unless a program names a type. Python has this only from 3.13."""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    V = TypeVar("V", default=Any)
    State_co = TypeVar("State_co", default=Any, covariant=True)
else:
    from typing import TypeVar

    V = TypeVar("V")
    State_co = TypeVar("State_co", covariant=True)
