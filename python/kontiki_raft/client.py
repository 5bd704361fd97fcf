"""Calls the commands and queries of a replicated class."""

import json
from collections.abc import Callable
from typing import Any

from . import _outcome, _runtime
from ._native import encode
from .node import RaftNode, Remote
from .pending import Pending
from .replicated import Replicated, kind_of


class Client:
    """Has one method for each command and query of the class. Each returns a `Pending`.

    Commands take effect in their order. `state` is needed unless the node was given a class. With
    `local`, queries read this node without asking the leader. With `request_id`, a command is
    applied once, even if it is sent again.
    """

    def __init__(
        self,
        cluster: RaftNode | Remote,
        state: type[Replicated] | None = None,
        *,
        timeout: float | None = None,
        local: bool = False,
        request_id: str | None = None,
    ) -> None:
        cls = state or getattr(cluster, "_state", None)
        if not (isinstance(cls, type) and issubclass(cls, Replicated)):
            raise TypeError("pass the replicated class, as in Client(cluster, Stock)")
        self._class = cls
        self._send = (cluster._node if isinstance(cluster, RaftNode) else cluster._remote).send
        self._options = (timeout, local, request_id)

    def __getattr__(self, name: str) -> Callable[..., Pending[Any]]:
        kind = None if name == "_class" else kind_of(self._class, name)
        if kind is None:
            raise AttributeError(f"the replicated class has no command or query {name!r}")
        (timeout, local, request_id), send, is_query = self._options, self._send, kind == "query"
        request = "call_local" if is_query and local else f"call_{kind}"
        options = (None if is_query else request_id, timeout, is_query and not local)
        head, convert = encode(name, "name"), _answer if is_query else _reply

        def call(*args: object, **kwargs: object) -> Pending[Any]:
            _runtime.check()
            text = f"[{head},{encode(args, 'args')},{encode(kwargs, 'kwargs')}]"
            return Pending(send((request, text, *options)), convert)

        vars(self)[name] = call
        return call


def _reply(output: tuple[int, int, str]) -> Any:
    return _outcome.result_of(json.loads(output[2]))


def _answer(output: tuple[int, int, str]) -> Any:
    return _outcome.result_of(json.loads(json.loads(output[2])))
