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
    """A command or a query has raised an exception whose class this process has not imported."""


class Fatal(BaseException):
    """Raise it in a state machine to stop this node, for example after an error of its disk."""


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
