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

    Any other exception of a command is its reply. Some may come from the host instead of the
    command: an `OSError` with an `errno`, `MemoryError`, `RecursionError`, and errors of the
    operation of SQLite, also as the cause or the context of an exception, or in its group. The
    node then holds its replies and reads, and asks the other voters about this entry:

        - If each running voter has failed there too, and they are a majority, the caller gets the
          exception. So an argument cannot stop the cluster.
        - If a voter has applied the entry, this node stops, because its state would differ. Repair
          the host, and start the node again. It then applies the command. If a majority has failed,
          these nodes take the state of that voter instead.
        - If this node has applied the command before a crash, and fails only at its next start, it
          stops without asking. The command may have been acknowledged.

    Learners have no say, and neither has a voter that is silent for two seconds. If only such a
    node has applied the command, its repair undoes it, and keeps the old state as a backup.

    If all voters share a fault, such as one full disk, the caller gets that exception, too. A start
    after a crash applies the newest commands again, so such a command can still take effect then.

    The voters also decide about an error in a hook. If another library reports a fault of the
    host in its own way, catch the exception and raise `Fatal`.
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
