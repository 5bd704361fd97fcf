"""What a node knows about itself and its cluster."""

import json
from dataclasses import dataclass, field
from typing import Any


@dataclass(frozen=True)
class Entry:
    """A committed command."""

    index: int
    term: int
    value: Any


@dataclass(frozen=True)
class Member:
    """A member, with the liveness and the tags on which the cluster has agreed."""

    name: str
    address: str
    role: str
    is_up: bool
    tags: dict[str, str]


@dataclass(frozen=True)
class Status:
    """The state of a node. `details` has all fields that `kontiki status --json` prints."""

    node: str
    role: str
    term: int
    leader: str | None
    entry: Entry | None = field(repr=False)  # a command may contain a password
    members: list[Member]
    health: str
    fencing_token: int | None
    commit_index: int
    applied_index: int
    details: dict[str, Any]

    @property
    def feature_level(self) -> int:
        """The level of the cluster, or 0 if the node knows none."""
        return int(self.details["feature_level"])


def status_of(fields: dict[str, Any]) -> Status:
    entry = fields.pop("entry")
    same = ("node", "role", "term", "leader", "fencing_token", "commit_index", "applied_index")
    return Status(
        entry=entry and Entry(entry["index"], entry["term"], json.loads(entry["json"])),
        members=[_member_of(member) for member in fields["members"]],
        health=fields["health"]["kind"],
        details=fields,
        **{name: fields[name] for name in same},
    )


def _member_of(fields: dict[str, Any]) -> Member:
    is_up = bool(fields["liveness"] and fields["liveness"]["up"])
    return Member(fields["name"], fields["address"], fields["role"], is_up, fields["tags"])
