"""The state of this process: the thread that takes the notices of nodes, forks, and the exit."""

import atexit
import contextlib
import itertools
import logging
import os
import signal
import threading
import weakref
from collections.abc import Callable
from typing import Protocol

from . import _native
from .errors import Error, Forked

# Waits return to the interpreter at this interval, so that it can handle signals.
SLICE_SECONDS = 0.1


class Stoppable(Protocol):
    def stop(self) -> None: ...


logger = logging.getLogger("kontiki")
# Like a thread, a node continues to run if the program drops it.
running: set[Stoppable] = set()
# What to call when a token appears in the notices.
wakers: dict[int, Callable[[], object]] = {}
tokens = itertools.count(1)

_nodes: weakref.WeakSet[Stoppable] = weakref.WeakSet()
_lock = threading.RLock()
_thread: threading.Thread | None = None
_is_forked = False
_is_exiting = False


def check() -> None:
    """Raises an error in a forked process, whose nodes have no threads."""
    if _is_forked:
        raise Forked(
            "this process was forked after it had created a node or a remote client; use the "
            "start method 'spawn', or create them only after the fork"
        )


def begin(node: Stoppable | None = None) -> None:
    """Prepares the process for a remote client, or for the creation or the start of a node."""
    global _thread
    check()
    with _lock:
        if _is_exiting:
            raise Error("the interpreter is exiting")
        _native.set_log_level(logger.getEffectiveLevel())
        if node is not None:
            _nodes.add(node)
        if _thread is None:
            _thread = threading.Thread(target=_pass_on_notices, name="kontiki", daemon=True)
            _thread.start()


def _pass_on_notices() -> None:
    is_last = False
    while not is_last:
        ready, lines = _native.take_notices(250)
        is_last = 0 in ready
        for token in ready:
            wake = wakers.pop(token, None)
            if wake is not None:
                with contextlib.suppress(RuntimeError):  # the event loop is closed
                    wake()
        for level, text in lines:
            with contextlib.suppress(Exception):  # a broken handler must not end this thread
                logger.log(level, "%s", text)
        _native.set_log_level(logger.getEffectiveLevel())


@atexit.register
def _stop_all() -> None:
    """Stops the nodes, because no state machine may run while the interpreter is finalized."""
    global _is_exiting
    if _is_forked or _thread is None:
        return
    with _lock:
        _is_exiting = True
        nodes = list(_nodes)
    with contextlib.suppress(ValueError):  # this is not the main thread
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # in case a command does not end
    for node in nodes:
        node.stop()
    _native.notify(0)
    _thread.join(5)


def _on_fork() -> None:
    global _is_forked
    _is_forked = _thread is not None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
