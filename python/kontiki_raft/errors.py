"""The exceptions of the package."""


class Error(Exception):
    """A node cannot be created or started. Also the base of the other errors."""


class ConfigError(Error, ValueError):
    """The config is invalid. The message names the key and a remedy."""


class RequestError(Error):
    """A request has failed. `kind` is the name of the Rust error, such as `"stopped"`."""

    kind = ""
    _is_silent = False

    @property
    def is_outage(self) -> bool:
        """Whether a later call may succeed. A command may still have taken effect."""
        return self.kind in ("busy", "no_reply", "unavailable", "unknown")


class Unavailable(RequestError):
    """The cluster has not answered in time. The request has no effect, so you can repeat it."""


class Unknown(RequestError):
    """The command may have taken effect. Repeat it only with a request id."""


class Busy(RequestError):
    """The node has too many pending requests."""


class Refused(RequestError):
    """The request is invalid, too large, not allowed now, or has the id of another command.

    It has no effect.
    """


class NotFound(RequestError):
    """The cluster knows no command with this id."""


class Lost(RequestError):
    """The lock, the job or the key is no longer held.

    `cause` is `"outage"`, `"broken"`, `"taken_over"`, `"removed"`, `"watchdog"` or `"ended"`.
    """

    kind = "lost"
    cause = "ended"


class Conflict(RequestError):
    """A transaction has changed nothing, because `key` in `map` has another `version`, or none."""

    map = ""
    key = ""
    version: int | None = None


class Forked(RequestError):
    """The object belongs to the process from which this one was forked. Create a new one."""

    kind = "forked"


class CloseError(Error):
    """`flush`, `close` or `stop` has found commands that failed unread, or has given some up.

    `failed` commands were refused or never committed. `unknown` commands may have an effect.
    """

    failed = 0
    unknown = 0
    reason = ""


class CommandError(Error):
    """A command or a query has raised an exception whose class this process has not imported.

    It also replaces an exception that the caller cannot create, such as an `ExceptionGroup`. Any
    other one arrives with its class, text, arguments and attributes. A value that JSON cannot keep
    becomes its text. If `__str__` needs the real value, the caller receives a subclass with the
    original text.
    """


class Fatal(BaseException):
    """Raise it in a state machine to stop this node, for example after an error of its disk.

    An error that depends on the machine must not become a reply, because the state of this node
    would differ. So these exceptions also stop the node if they leave a command or a hook:

        - `MemoryError` and `RecursionError`.
        - An `OSError` with a number in `errno`, as the operating system raises it.
        - An error of `sqlite3` for a database that is full, locked, corrupt or read-only, or that
          it cannot open, read or write.
        - Any exception with such an `OSError`, such an error of `sqlite3` or a `MemoryError` as its
          cause or context, or in its group. This also holds after `raise ... from None`.

    Repair the machine, and start the node again. It then applies the command.

    Your own `raise FileNotFoundError("no such user")` has no `errno`, so it stays a reply. Do not
    let an argument cause an error of the system, because all nodes would stop. If another library
    reports a fault of the machine in its own way, catch the exception and raise `Fatal`.
    """


# The class for each kind of error of the native module. None of them may define `__init__`.
CLASSES: dict[str, type[Exception]] = {
    "": RequestError,
    "busy": Busy,
    "close": CloseError,
    "config": ConfigError,
    "conflict": Conflict,
    "forked": Forked,
    "invalid": Refused,
    "lost": Lost,
    "node": Error,
    "not_found": NotFound,
    "refused": Refused,
    "timed_out": TimeoutError,
    "too_large": Refused,
    "unavailable": Unavailable,
    "unknown": Unknown,
}
