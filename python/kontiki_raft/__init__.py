"""Raft inside your process: replicated classes, locks, maps, queues and a failure detector.

The manual is `docs/python.md` in the repository of Kontiki.
"""

from .client import Client
from .config import Config, Event, Events
from .errors import (
    Busy,
    CloseError,
    CommandError,
    ConfigError,
    Error,
    Fatal,
    Forked,
    Lost,
    NotFound,
    Refused,
    RequestError,
    Unavailable,
    Unknown,
)
from .node import RaftNode, Remote, Shared
from .pending import Pending
from .replicated import Replicated, command, query
from .request import Reply, Request
from .shared import SharedClient
from .status import Entry, Member, Status

__all__ = [
    "Busy",
    "Client",
    "CloseError",
    "CommandError",
    "Config",
    "ConfigError",
    "Entry",
    "Error",
    "Event",
    "Events",
    "Fatal",
    "Forked",
    "Lost",
    "Member",
    "NotFound",
    "Pending",
    "RaftNode",
    "Refused",
    "Remote",
    "Replicated",
    "Reply",
    "Request",
    "RequestError",
    "Shared",
    "SharedClient",
    "Status",
    "Unavailable",
    "Unknown",
    "command",
    "query",
]
