"""The interface of raft-lite: `from kontiki_raft.lite import RaftNode` runs its programs."""

import contextlib
import json
import os
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from . import node
from ._runtime import logger
from .client import AsyncClient
from .config import Config
from .errors import CloseError, RequestError
from .pending import Pending
from .replicated import Replicated, command, query

# Time for which a check waits for the leader before it reads the own copy, in seconds.
_READ_SECONDS = 2.0
# Further nodes become learners. The order of the names decides, so that all processes agree.
_MAX_VOTERS = 9
_ROLES = {"leader": "leader", "candidate": "candidate", "pre-candidate": "candidate"}


class _Log(Replicated):
    """The newest value, and the newest entry of each id. Values and ids are JSON text."""

    def __init__(self) -> None:
        self.newest = '"Init Entry"'
        self.by_id: dict[str, list[Any]] = {}

    @command
    def append(self, value: str, key: str) -> None:
        self.newest = value
        self.by_id[key] = [self.log_position[1], value]

    @query
    def confirm(self) -> None:
        """When it has run, this copy contains everything that was committed before the call."""


class RaftNode:
    """A node with the methods of raft-lite. `role` and `verbose` have no effect.

    Like raft-lite, it keeps its log in memory, unless the config has `nodes` and `data_dir`.

    The first nine nodes vote, sorted by the length of their names and then by the names. Further
    ones are learners, which have the same calls. The state keeps only the newest value, and the
    newest entry for each `id_num`.
    """

    def __init__(
        self,
        config: Mapping[str, Any] | str | os.PathLike[str],
        name: str,
        role: str = "follower",
        verbose: bool = True,
    ) -> None:
        keys = config if isinstance(config, Mapping) else json.loads(Path(config).read_bytes())
        if "nodes" not in keys:
            nodes = {key: it for key, it in keys.items() if key != "leader"}
            for key in sorted(nodes, key=lambda it: (len(it), it))[_MAX_VOTERS:]:
                own = nodes[key] if isinstance(nodes[key], Mapping) else {"host": nodes[key]}
                nodes[key] = {"role": "learner", **own}
            config = {"nodes": nodes}
        settings = Config(config)
        if "nodes" not in keys and not settings._config.uses_only_loopback():
            # This format has no place for a secret.
            settings = settings.replace(secret=False)
        if "bootstrap" not in keys:
            settings = settings.replace(bootstrap="all")
        if "nodes" not in keys or "data_dir" not in keys:
            settings = settings.replace(data_dir=False)
        self.name = name
        self._log = _Log()
        self._node = node.RaftNode(settings, name, self._new_log)
        self._client = AsyncClient(self._node, _Log)
        self._reader = AsyncClient(self._node, _Log, timeout=_READ_SECONDS)
        self._lock = threading.RLock()  # a signal handler may call `stop`
        self._stopped = threading.Event()
        self._is_started = self._is_paused = False
        self._unsent: list[tuple[str, str]] = []
        self._last: Pending[None] | None = None

    def start(self) -> None:
        with self._lock:
            self._is_started = True
            self._stopped.clear()
            self._resume()

    def stop(self) -> None:
        with self._lock:
            self._is_started = False
            self._stop_node()
            self._stopped.set()

    def client_request(self, value: object, id_num: object = -1) -> None:
        """Sends a value without waiting. A node that does not run sends it when it starts."""
        with self._lock:
            self._unsent.append((json.dumps(value), json.dumps(id_num)))
            if self._is_started and not self._is_paused:
                self._last = self._client.append(*self._unsent.pop())

    def check_committed_entry(self, id_num: object = None) -> Any:
        """Returns the newest value. With an id, returns the newest entry that has it, or `None`.

        It first waits for the requests of this node, and asks the leader if there is one.
        """
        with contextlib.suppress(RequestError):
            if self._last is not None:
                self._last.wait()
        with contextlib.suppress(RequestError):
            if self._node.check_committed_entry().leader is not None:
                self._reader.confirm().wait()
        if id_num is None:
            return json.loads(self._log.newest)
        found = self._log.by_id.get(json.dumps(id_num))
        return found and {"term": found[0], "entry": json.loads(found[1]), "id": id_num}

    def check_role(self) -> str:
        """Returns `"leader"`, `"candidate"`, `"follower"`, or `"none"` while it is paused."""
        role = self._node.check_committed_entry().role
        return "none" if self._is_paused else _ROLES.get(role, "follower")

    def pause(self) -> None:
        with self._lock:
            self._is_paused = True
            self._stop_node()

    def un_pause(self) -> None:
        with self._lock:
            self._is_paused = False
            self._resume()

    def is_alive(self) -> bool:
        return self._is_started

    def join(self, timeout: float | None = None) -> None:
        """Waits until the node is stopped."""
        self._stopped.wait(timeout)

    def _stop_node(self) -> None:
        try:
            self._node.stop()
        except CloseError as error:  # programs for raft-lite expect no exception
            logger.error("%s: %s", self.name, error)

    def _new_log(self) -> _Log:
        self._log = _Log()
        return self._log

    def _resume(self) -> None:
        if self._is_started and not self._is_paused:
            self._node.start()
            while self._unsent:
                self._last = self._client.append(*self._unsent[0])
                del self._unsent[0]
