"""The names and programs of the latest release keep working, and the data of all releases opens."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from support import RELEASE, Routes, Stock, described

from kontiki_raft import Client, Config, RaftNode, Refused

DATA = Path(__file__).parents[2] / "tests/released"
PARTS = ["snapshot", "log"]
needs_release = pytest.mark.skipif(RELEASE is None, reason="KONTIKI_RELEASES is not set")

# Prints each public name with its parameters or its base classes.
DESCRIBE = """
    import importlib, inspect, json, sys
    sys.path[:0] = sys.argv[1:]
    items = {}

    def describe(path, item):
        items[path] = {"bases": [], "parameters": []}
        # Python 3.10 takes an alias such as `type[S]` for a class.
        if inspect.isclass(item) and type(item).__name__ != "GenericAlias":
            items[path]["bases"] = [it.__name__ for it in item.__mro__ if it.__name__[0] != "_"]
            for name in [*dir(item), *getattr(item, "__dataclass_fields__", [])]:
                member = getattr(item, name, None)
                if name[0] != "_" or name.endswith("__") and inspect.isfunction(member):
                    describe(f"{path}.{name}", member)
        elif inspect.isfunction(item):
            parameters = inspect.signature(item).parameters.values()
            # Only the package can call a function that needs a native object.
            if any(it.annotation in vars(package._native).values() for it in parameters):
                del items[path]
                return
            for it in parameters:
                is_optional = it.default is not it.empty
                # A caller cannot use the names of the other kinds.
                is_named = it.kind in (it.POSITIONAL_OR_KEYWORD, it.KEYWORD_ONLY)
                name = it.name if is_named else it.kind.name
                items[path]["parameters"].append([name, it.kind.name, is_optional])

    package = importlib.import_module("kontiki_raft")
    for name in package.__all__:
        describe(name, getattr(package, name))
    describe("lite.RaftNode", importlib.import_module("kontiki_raft.lite").RaftNode)
    print(json.dumps(items))
"""


@needs_release
def test_each_public_name_and_parameter_of_the_release_exists(spawn):
    children = [spawn(DESCRIBE, RELEASE / "python"), spawn(DESCRIBE)]
    released, current = (json.loads(child.communicate(timeout=60)[0]) for child in children)
    assert "Guard.release" in released
    assert released.keys() - current.keys() == set()
    for path, old in released.items():
        assert set(old["bases"]) <= set(current[path]["bases"]), path
        # Python itself calls the other special methods.
        if path.endswith("__") and not path.endswith("__init__"):
            continue
        parameters = current[path]["parameters"]
        by_position = [it for it in old["parameters"] if it[1] == "POSITIONAL_OR_KEYWORD"]
        assert [it[:2] for it in parameters[: len(by_position)]] == [it[:2] for it in by_position]
        assert {it[0] for it in old["parameters"]} <= {it[0] for it in parameters}, path
        required = [{it[0] for it in each if not it[2]} for each in [old["parameters"], parameters]]
        assert required[1] <= required[0], path


@needs_release
@pytest.mark.parametrize("file", ["test_manual.py", "test_lite.py"])
def test_the_programs_of_the_release_work_unchanged(file, tmp_path):
    """Runs tests of the release with this package. Its `test_manual.py` runs the programs and the
    fragments of its `docs/python.md`, which is the only document with Python code.
    """
    tests = RELEASE / "sources/python/tests" / file
    # The type checkers are slow, and a stricter annotation does not stop a program.
    options = ["-k", "not type_checker", "-p", "no:cacheprovider"]
    command = [sys.executable, "-m", "pytest", *options, tests]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)
    assert result.returncode == 0, result.stdout + result.stderr


def create_files(directory, text):
    """Reads the format of `tests/common/stored_files.rs`, without its repetitions."""
    directory.mkdir()
    files = {}
    for first, second in map(str.split, text.splitlines()):
        if first.isdigit():
            block = bytes.fromhex(second)
            next(reversed(files.values()))[int(first) : int(first) + len(block)] = block
        else:
            files[first] = bytearray(int(second))
    for name, content in files.items():
        (directory / name).write_bytes(content)


@pytest.mark.parametrize("folder", ["0.1.0/data_86f6c7bd", "0.2.0/level_4", "0.3.0/level_5"])
def test_a_directory_opens_with_its_ids_and_its_failed_commands(tmp_path, folder):
    """The snapshot and the entries after it each contain a command with an id, and one that has
    raised an exception. Those of 86f6c7bd also contain a command that the class does not have.
    """
    create_files(tmp_path / "node0", (DATA / folder / "python.txt").read_text())
    config = Config.local(["node0"]).replace(data_dir=tmp_path, request_timeout_ms=40_000)
    for start in [1, 2]:
        with RaftNode(config, "node0", Stock) as node:
            for part in PARTS:
                assert Client(node, request_id=part).add(part, count=3) == 3
            assert Client(node).add("new") == start
            if not folder.startswith("0.1.0"):
                for part in PARTS:
                    with pytest.raises(Refused):
                        Client(node, request_id=part).add(part, count=4)
                    # The retry would succeed now, so the error is the stored reply.
                    with pytest.raises(KeyError):
                        Client(node, request_id=f"{part} error").take("new")
            expected = {"snapshot": 2, "padding": 0, "log": 2, "new": start}
            assert Client(node).everything() == expected


def test_a_directory_opens_with_its_tuples_sets_and_keys(tmp_path):
    create_files(tmp_path / "node0", (DATA / "0.3.0/level_5/python_types.txt").read_text())
    config = Config.local(["node0"]).replace(data_dir=tmp_path, request_timeout_ms=40_000)
    visits = [("snapshot", 1), ("snapshot", 2), ("log", 1), ("log", 2)]
    expected = {
        "stops": {"snapshot": (1, 2), "log": (1, 2)},
        "visits": set(visits),
        "by_pair": {visit: frozenset(visit) for visit in visits},
        "by_number": {None: (), 0.5: set(), False: {"(set)": [1]}, 1: set(PARTS), 2: set(PARTS)},
    }
    # The second start restores the snapshot that the first stop has saved.
    for _ in range(2):
        with RaftNode(config, "node0", Routes) as node:
            for part in PARTS:
                assert Client(node, request_id=part).visit(part, 2) == 2
                with pytest.raises(Refused):
                    Client(node, request_id=part).visit(part, 3)
            assert Client(node).describe() == described(expected)
