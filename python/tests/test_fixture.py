"""The fixture `replicated` finds classes that cannot be replicated."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from support import Stock, Users

from kontiki_raft import Replicated, command


class Pickled(Replicated):
    def __init__(self, first):
        self.users, self.count = {first}, 0

    @command
    def add(self, key):
        self.users.add(key)
        self.count += 1
        return self.count

    def snapshot(self):
        return pickle.dumps(vars(self))

    def restore(self, snapshot):
        vars(self).update(pickle.loads(snapshot))


class Forgetful(Pickled):
    @command
    def add(self, key):
        self.users.add(super().add(key))

    def snapshot(self):
        return pickle.dumps({"users": self.users})


def test_correct_classes_pass(replicated):
    stock, pickled = replicated(Stock), replicated(Pickled, first=8)
    assert stock.add("nails", 2) == 2
    assert stock.everything() == {"nails": 2}
    with pytest.raises(KeyError):
        stock.take("screws")
    assert [pickled.add(key) for key in [16, 0, "users", 24]] == [1, 2, 3, 4]


@pytest.mark.parametrize(
    ("call", "problem"),
    [
        (lambda users: users.add(1), r'Users.add, .* cannot be saved.*state\["users"\]'),
        (lambda users: users.add_any(), "after Users.add_any, the nodes have different states"),
        (lambda users: users.get("1"), "the query Users.get has changed the state"),
    ],
)
def test_a_faulty_method_fails_its_call(replicated, call, problem):
    with pytest.raises(AssertionError, match=problem):
        call(replicated(Users))


def test_a_snapshot_that_lacks_an_attribute_is_found(replicated):
    forgetful = replicated(Forgetful, 0)
    forgetful.add("a")
    with pytest.raises(AssertionError, match="different states"):
        forgetful.add("b")


def test_a_call_whose_result_is_unused_fails_the_test_of_a_project(tmp_path):
    test = "from support import Users\ndef test(replicated): replicated(Users).add(1)"
    (tmp_path / "test_user.py").write_text(test)
    command = [sys.executable, "-m", "pytest", "-p", "no:cacheprovider", tmp_path]
    result = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True)
    assert result.returncode == 1 and "after Users.add" in result.stdout, result.stdout


def test_a_project_may_also_name_the_plugin(tmp_path):
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["kontiki_raft.testing"]')
    (tmp_path / "test_it.py").write_text("def test_it(replicated): assert callable(replicated)")
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True)
