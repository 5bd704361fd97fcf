"""The state of this process: its two threads, its nodes and guards, and its exit."""

import _thread
import atexit
import contextlib
import itertools
import logging
import os
import signal
import sys
import threading
import time
import weakref
from collections.abc import Callable
from typing import Protocol, TypeVar

from . import _native
from .errors import Error, RequestError

T = TypeVar("T")

# Waits return to the interpreter at this interval, so that it can handle signals.
SLICE_SECONDS = 0.1
# Time for which a `with` block waits for commands after an exception.
EXIT_SECONDS = 3.0
# The longest pause of the thread that logs. It then passes the level of the logger on.
_LOG_SECONDS = 0.25
# Interval at which a greenlet checks for log lines or events.
_POLL_SECONDS = 0.05


class Stoppable(Protocol):
    _node: _native.Node


class Process:
    """The state of one process. A forked child starts with a new one."""

    def __init__(self) -> None:
        self.nodes: weakref.WeakSet[Stoppable] = weakref.WeakSet()
        # Like a thread, a node continues to run if the program drops it.
        self.running: set[Stoppable] = set()
        # Like `threading.Lock`, a lock stays held if the program drops its guard.
        self.held: set[_native.Claim] = set()
        self._prune_at = 0
        # What to call when a token appears in the notices.
        self.wakers: dict[int, Callable[[], object]] = {}
        self.lock = threading.RLock()
        # `None` before the first node or remote client.
        self.log_thread: threading.Thread | None = None
        self.is_exiting = False
        self.has_ended_log = False

    def keep(self, claim: _native.Claim) -> None:
        """Keeps a claim until it ends. Scans the others only when their number has doubled."""
        if len(self.held) >= self._prune_at:
            self.held.difference_update([it for it in list(self.held) if not it.is_held()])
            self._prune_at = 2 * len(self.held)
        self.held.add(claim)


logger = logging.getLogger("kontiki")
tokens = itertools.count(1)
# A server that forks in C runs no handler of `os.register_at_fork`, so the id decides.
_processes: dict[int, Process] = {}


def current() -> Process:
    return _processes.get(os.getpid()) or _processes.setdefault(os.getpid(), Process())


def uses_gevent() -> bool:
    """Returns whether a wait must let other greenlets run."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and monkey.is_module_patched("socket") and not sys.is_finalizing()


def receive(source: Callable[[float], T], seconds: float) -> T:
    """Calls a function that blocks for up to a time, without blocking other greenlets."""
    if not uses_gevent():
        return source(seconds)
    result = source(0)
    time.sleep(0 if result else min(seconds, _POLL_SECONDS))
    return result


def begin(node: Stoppable | None = None) -> None:
    """Prepares the process for the creation or the start of a node."""
    process = current()
    with process.lock:
        if process.is_exiting:
            raise Error("the interpreter is exiting")
        if node is not None:
            process.nodes.add(node)
        begin_remote()


def begin_remote() -> None:
    """Prepares the process for a remote client. Unlike a node, it can start during the exit."""
    process = current()
    with process.lock:
        _native.set_log_level(logger.getEffectiveLevel())
        if process.log_thread is None:
            # With gevent, this is a greenlet, in which handlers can use its sockets and locks.
            process.log_thread = threading.Thread(
                target=_write_log, args=[process], name="kontiki", daemon=True
            )
            _start_real_thread(_wake_tasks, process.wakers)
            _prepare_exit(process)
            process.log_thread.start()


def _start_real_thread(function: Callable[[T], None], argument: T) -> None:
    start = _thread.start_new_thread
    if monkey := sys.modules.get("gevent.monkey"):
        start = monkey.get_original("_thread", "start_new_thread")
    start(function, (argument,))


def _wake_tasks(wakers: dict[int, Callable[[], object]]) -> None:
    while True:
        for token in _native.take_tokens():
            with contextlib.suppress(Exception):  # the task has ended, or its loop is closed
                wakers.pop(token)()


def _write_log(process: Process) -> None:
    is_last = False
    while not is_last and process is current():  # a greenlet survives a fork
        is_last = process.has_ended_log
        for level, text in receive(_native.take_lines, 0 if is_last else _LOG_SECONDS):
            with contextlib.suppress(Exception):  # a broken handler must not end this thread
                logger.log(level, "%s", text)
        _native.set_log_level(logger.getEffectiveLevel())


class _LastStep:
    """Closes the remote clients when it is dropped. The global variables may be gone by then."""

    def __init__(self, process: Process) -> None:
        self._held, self._close_remotes = process.held, _native.close_remotes
        self._process_id, self._getpid = os.getpid(), os.getpid

    def __del__(self) -> None:
        if self._getpid() == self._process_id:
            self._held.clear()  # the close would first give their owners time to stop
            self._close_remotes()


def _prepare_exit(process: Process) -> None:
    # The interpreter clears `sys` after all other modules. Unlike with `atexit`, other exit
    # handlers, destructors and daemon threads can use their clients for as long as they run.
    vars(sys)["_kontiki_last_step"] = _LastStep(process)
    # A forked child of `multiprocessing` ends with `os._exit`, after it has run these finalizers.
    processes = sys.modules.get("multiprocessing")
    if processes and processes.parent_process() and processes.get_start_method() != "spawn":
        from multiprocessing.util import Finalize

        Finalize(None, _exit_after_threads, exitpriority=-100)


def _exit_after_threads() -> None:
    """The child joins its threads only after its finalizers, so a further thread waits for them."""

    def others() -> list[threading.Thread]:
        me = threading.current_thread()
        return [it for it in threading.enumerate() if it.is_alive() and not it.daemon and it != me]

    def close() -> None:
        while threads := others():
            threads[0].join()
        _end_log()
        _stop_all()
        _native.close_remotes()
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):  # it may be closed or missing
                stream.flush()
        if not has_failed:
            _native.exit_if_writes_failed()

    # The finalizers run in a `finally` block.
    failure = sys.exc_info()[1]
    has_failed = failure is not None and getattr(failure, "code", 1) not in (0, None)
    if others():
        threading.Thread(target=close, name="kontiki-exit").start()
    else:
        close()


class _AfterHandlers:
    """Stops the nodes when `atexit` drops it, which it does after its last handler.

    So all handlers can use the nodes, and a slow one cannot let a daemon thread outlast its lock.
    """

    def __call__(self) -> None:
        _end_log()

    def __del__(self) -> None:
        _stop_all()


atexit.register(_AfterHandlers())


def _end_log() -> None:
    """Passes the last lines to `logging`, whose own exit handler runs later."""
    process = current()
    if process.log_thread is not None and not process.has_ended_log:
        process.has_ended_log = True
        _native.end_lines()
        process.log_thread.join(5)


def _stop_all() -> None:
    """Stops the nodes, because no state machine may run while the interpreter is finalized."""
    process = current()
    if process.log_thread is None or process.is_exiting:
        return
    with process.lock:
        process.is_exiting = True
        nodes = list(process.nodes)
    with contextlib.suppress(ValueError):  # this is not the main thread
        signal.signal(signal.SIGINT, signal.SIG_DFL)  # in case a command does not end
    _native.begin_exit(has_failed=hasattr(sys, "last_value"))
    _QuietHook.install()
    if process.running:
        _native.close_remotes()  # their commands may need these nodes
    _native.stop_all([node._node for node in nodes])
    _end_log()  # a handler may have created the first node


class _QuietHook:
    """Omits the traceback of a daemon thread that ends because its node or its client has ended."""

    def __init__(self) -> None:
        self._report = threading.excepthook

    @staticmethod
    def install() -> None:
        if not isinstance(threading.excepthook, _QuietHook):
            threading.excepthook = _QuietHook()

    def __call__(self, args: threading.ExceptHookArgs) -> None:
        error = args.exc_value
        if not (isinstance(error, RequestError) and (error._is_silent or current().is_exiting)):
            self._report(args)


def silence(error: RequestError) -> None:
    """Lets this error end its thread without a traceback."""
    error._is_silent = True
    _QuietHook.install()
