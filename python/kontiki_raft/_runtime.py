"""The state of this process: the thread that takes the notices of nodes, forks, and the exit."""

import atexit
import contextlib
import itertools
import logging
import os
import signal
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Protocol

from . import _native
from .errors import Error, Forked, RequestError, Unavailable

# Waits return to the interpreter at this interval, so that it can handle signals.
SLICE_SECONDS = 0.1
# Time for which the exit waits for the commands of the nodes.
EXIT_SECONDS = 3.0


class Stoppable(Protocol):
    def stop(self) -> None: ...
    def _flush(self, seconds: float) -> Callable[[], object]: ...


logger = logging.getLogger("kontiki")
# Like a thread, a node continues to run if the program drops it.
running: set[Stoppable] = set()
# Like `threading.Lock`, a lock stays held if the program drops its guard.
held: set[_native.Claim] = set()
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
    """Prepares the process for the creation or the start of a node."""
    check()
    with _lock:
        if _is_exiting:
            raise Error("the interpreter is exiting")
        if node is not None:
            _nodes.add(node)
        begin_remote()


def begin_remote() -> None:
    """Prepares the process for a remote client. Unlike a node, it can start during the exit."""
    global _thread
    check()
    with _lock:
        _native.set_log_level(logger.getEffectiveLevel())
        if _thread is None:
            _thread = threading.Thread(target=_pass_on_notices, name="kontiki", daemon=True)
            _thread.start()
            _close_remotes_at_exit()


class _LastStep:
    """Closes the remote clients when it is dropped. The global variables may be gone by then."""

    def __init__(self) -> None:
        self._held, self._close_remotes = held, _native.close_remotes

    def __del__(self) -> None:
        self._held.clear()  # releases the locks that no daemon thread was using
        self._close_remotes()


def _close_remotes_at_exit() -> None:
    # The interpreter clears `sys` after all other modules. Unlike with `atexit`, other exit
    # handlers, destructors and daemon threads can use their clients for as long as they run.
    vars(sys)["_kontiki_last_step"] = _LastStep()
    # A forked child of `multiprocessing` ends with `os._exit`, after it has run these finalizers.
    processes = sys.modules.get("multiprocessing")
    if processes and processes.parent_process() and processes.get_start_method() != "spawn":
        from multiprocessing.util import Finalize

        Finalize(None, _close_remotes_after_threads, exitpriority=-100)


def _close_remotes_after_threads() -> None:
    """The child joins its threads only after its finalizers, so a further thread waits for them."""

    def others() -> list[threading.Thread]:
        me = threading.current_thread()
        return [it for it in threading.enumerate() if it.is_alive() and not it.daemon and it != me]

    def close() -> None:
        while threads := others():
            threads[0].join()
        _native.close_remotes()

    if others():
        threading.Thread(target=close, name="kontiki-exit").start()
    else:
        close()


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
    _native.begin_exit()
    if running:
        _native.close_remotes()  # their commands may need these nodes
        _flush(list(running))
    for node in nodes:
        node.stop()
    _native.notify(0)
    _thread.join(5)


def _flush(nodes: list[Stoppable]) -> None:
    """Waits for the commands of all nodes at the same time."""
    waits = []
    for node in nodes:
        with contextlib.suppress(RequestError):  # the node has failed, and has logged why
            waits.append(node._flush(EXIT_SECONDS))
    for wait in waits:
        try:
            wait()
        except Unavailable as error:
            print(f"kontiki: the exit gives up the commands of a node: {error}", file=sys.stderr)
        except RequestError:
            pass


def _on_fork() -> None:
    global _is_forked
    _is_forked = _thread is not None


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
