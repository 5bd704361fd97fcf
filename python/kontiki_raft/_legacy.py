"""The errors at which a node of 0.3.0 stops.

Such a node replies with any other error, and answers no question about it. So below feature level
6, a node must not wait for the voters after these other errors.
"""

import sys

# The result codes of SQLite. Python 3.10 reports only their texts.
_SQLITE_FAULTS = {
    3: "access permission denied",
    5: "database is locked",
    8: "attempt to write a readonly database",
    10: "disk I/O error",
    11: "database disk image is malformed",
    13: "database or disk is full",
    14: "unable to open database file",
    15: "locking protocol",
    26: "file is not a database",
}


def stops_old_nodes(cause: BaseException) -> bool:
    """Tests one exception of a chain. A `RecursionError` stops them only if it is the outermost."""
    if isinstance(cause, OSError):
        return isinstance(cause.errno, int)
    if "sqlite3" in sys.modules and isinstance(cause, sys.modules["sqlite3"].Error):
        if sys.version_info < (3, 11):
            return str(cause) in _SQLITE_FAULTS.values()
        code = getattr(cause, "sqlite_errorcode", 0)
        return code & 0xFF in _SQLITE_FAULTS  # the higher bits have details
    return isinstance(cause, MemoryError)
