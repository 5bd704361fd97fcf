"""Raft inside your process: replicated classes, locks, maps, queues and a failure detector.

The manual is `docs/python.md` in the repository of Kontiki.

Times are in seconds. Values are JSON: `dict` with `str` keys, `list`, `str`, `int` up to 64 bits,
finite `float`, `bool` and `None`, at most 100 levels deep. Tuples in arguments and replies become
lists. The structures also take an `int` of 128 bits, and sort the keys of a `dict` that you write.
Anything else raises `TypeError` with the path of the value.

`Map`, `Prefix`, `Queue` and `Job` are generic, as in `flags: Map[bool]`. This only informs the type
checker, and nothing checks the stored values.

Ctrl-C interrupts a wait within 0.1 s, but not `start` or `stop`. A wait for a claim first leaves
its queue, for up to a second. With gevent, `start` and `stop` block the other greenlets.

An exit stops all nodes and remote clients after the last `atexit` handler, and waits for a command
that is running. Such a handler can use the blocking classes, or `wait`. A child of
`multiprocessing` that ends by itself stops its own nodes and clients. The exit of a forked child
has no effect on those of its parent. In a free-threaded build, the import enables the GIL.
"""

from typing import TYPE_CHECKING

from .claims import AsyncTerms, Terms
from .client import AsyncClient, AsyncClientOf, Client, ClientOf
from .config import Config, Event, Events, FaultInjector
from .counters import AsyncCounter, Counter
from .endless import AsyncEndless, Endless
from .errors import (
    Busy,
    CloseError,
    CommandError,
    ConfigError,
    Conflict,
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
from .locks import AsyncGuard, AsyncLock, Guard, Lock, Owner
from .maps import AsyncHeldKey, AsyncMap, AsyncPrefix, Changes, HeldKey, Map, Prefix, Versioned
from .node import RaftNode, Remote, Shared
from .pending import Pending
from .queues import AsyncJob, AsyncQueue, Job, ListedJob, Queue, SetAsideJob
from .replicated import Replicated, command, query
from .request import Reply, Request
from .shards import AsyncShard, AsyncShards, Shard, Shards
from .shared import AsyncSharedClient, LockDelay, SharedClient, Structure
from .status import Entry, Member, Status
from .transaction import AsyncTransaction, Committed, Transaction

__all__ = [
    "AsyncClient",
    "AsyncClientOf",
    "AsyncCounter",
    "AsyncEndless",
    "AsyncGuard",
    "AsyncHeldKey",
    "AsyncJob",
    "AsyncLock",
    "AsyncMap",
    "AsyncPrefix",
    "AsyncQueue",
    "AsyncShard",
    "AsyncShards",
    "AsyncSharedClient",
    "AsyncTerms",
    "AsyncTransaction",
    "Busy",
    "Changes",
    "Client",
    "ClientOf",
    "CloseError",
    "CommandError",
    "Committed",
    "Config",
    "ConfigError",
    "Conflict",
    "Endless",
    "Entry",
    "Error",
    "Event",
    "Events",
    "Fatal",
    "FaultInjector",
    "Forked",
    "Guard",
    "HeldKey",
    "Job",
    "LockDelay",
    "ListedJob",
    "Lost",
    "Map",
    "Member",
    "NotFound",
    "Owner",
    "Pending",
    "Prefix",
    "RaftNode",
    "Refused",
    "Remote",
    "Replicated",
    "Reply",
    "Request",
    "RequestError",
    "SetAsideJob",
    "Shared",
    "Shard",
    "Shards",
    "SharedClient",
    "Status",
    "Structure",
    "Terms",
    "Transaction",
    "Unavailable",
    "Unknown",
    "Versioned",
    "command",
    "query",
]

# `from kontiki_raft import *` omits these, which would replace those of the standard library.
if TYPE_CHECKING:
    __all__ += ["Counter", "Lock", "Queue"]
