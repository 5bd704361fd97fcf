"""Requests and their replies."""

import json
from dataclasses import dataclass, replace
from typing import Any

from ._native import encode


@dataclass(frozen=True)
class Reply:
    """The result of a request, and the position in the log that it reflects."""

    index: int
    term: int
    value: Any


def reply_of(output: tuple[int, int, str]) -> Reply:
    return Reply(output[0], output[1], json.loads(output[2]))


@dataclass(frozen=True)
class Request:
    """A request for `client_request`. Create it with one of the static methods."""

    _kind: str
    _text: str = ""
    _id: str | None = None
    _timeout: float | None = None
    _after_commands: bool = False
    _is_urgent: bool = False

    @staticmethod
    def command(value: object) -> "Request":
        """Appends a value to the log."""
        return Request("command", encode(value, "command"))

    @staticmethod
    def query(value: object = None) -> "Request":
        """Reads linearizably. Without a state machine, it returns the newest value."""
        return Request("query", encode(value, "query"))

    @staticmethod
    def local(value: object = None) -> "Request":
        """Reads the state of this node, which may be old."""
        return Request("local", encode(value, "query"))

    @staticmethod
    def lookup(request_id: str) -> "Request":
        """Returns the reply to the command with this id."""
        return Request("lookup", request_id)

    @staticmethod
    def bootstrap() -> "Request":
        """Creates the cluster, like `kontiki bootstrap`. It has no effect on one that exists."""
        return Request("bootstrap")

    @staticmethod
    def add_member(name: str, address: str) -> "Request":
        """Adds a voter to the cluster."""
        return Request("add_member", encode([name, address], "member"))

    @staticmethod
    def add_learner(name: str, address: str) -> "Request":
        """Adds a member that receives the log, but does not vote."""
        return Request("add_learner", encode([name, address], "member"))

    @staticmethod
    def remove_member(name: str) -> "Request":
        """Removes a voter or a learner from the cluster."""
        return Request("remove_member", name)

    @staticmethod
    def transfer_leadership(name: str) -> "Request":
        """Makes this voter the leader."""
        return Request("transfer_leadership", name)

    @staticmethod
    def compare_states() -> "Request":
        """Lets the nodes compare the hashes of their states."""
        return Request("compare_states")

    @staticmethod
    def repair_member(name: str) -> "Request":
        """Lets this member replace its state by that of the other voters."""
        return Request("repair_member", name)

    @staticmethod
    def repair_from(name: str) -> "Request":
        """Lets all other running members replace their states by that of this voter."""
        return Request("repair_from", name)

    @staticmethod
    def until_up() -> "Request":
        """Waits until this node has a fencing token, which is the value of the reply."""
        return Request("until_up")

    @staticmethod
    def until_down(token: int) -> "Request":
        """Waits until the cluster may have marked this node down, which ends this token."""
        return Request("until_down", encode(token, "token"))

    @staticmethod
    def until_ended() -> "Request":
        """Waits until this node fails or stops, and raises the reason."""
        return Request("until_ended")

    def id(self, request_id: str) -> "Request":
        """Gives a command an id. It is then applied once, even if it is sent again."""
        return replace(self, _id=request_id)

    def within(self, seconds: float) -> "Request":
        """Replaces `request_timeout_ms` for this request."""
        return replace(self, _timeout=seconds)

    def after_commands(self) -> "Request":
        """Lets a query wait for the earlier commands of this node."""
        return replace(self, _after_commands=True)

    def urgent(self) -> "Request":
        """Lets a request of a remote client overtake its other ones, as a renewal does."""
        return replace(self, _is_urgent=True)


def request_of(value: object) -> Request:
    """Any value other than a request is a command."""
    return value if isinstance(value, Request) else Request.command(value)
