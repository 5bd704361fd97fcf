"""mypy and pyright find exactly the wrong calls of a program."""

import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from kontiki_raft import (
    AsyncClientOf,
    AsyncMap,
    Changes,
    ClientOf,
    Job,
    Map,
    Queue,
    RaftNode,
    Versioned,
)

PROGRAM = Path(__file__).with_name("typed_program.py")
CHECKERS = {"mypy": ["--strict"], "pyright": ["--pythonpath", sys.executable]}


@pytest.mark.parametrize("checker", CHECKERS)
def test_a_checker_reports_exactly_the_wrong_lines(checker, tmp_path):
    command = [sys.executable, "-m", checker, *CHECKERS[checker], shutil.copy(PROGRAM, tmp_path)]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    found = {int(line) for line in re.findall(r"program.py:(\d+):.* error: ", output)}
    lines = enumerate(PROGRAM.read_text().splitlines(), 1)
    assert found == {number for number, line in lines if line.endswith("# wrong")}, output


def test_the_annotations_can_be_evaluated():
    stock = runpy.run_path(str(PROGRAM))["Stock"]
    for generic in [
        AsyncClientOf,
        AsyncMap,
        Changes,
        ClientOf,
        Job,
        Map,
        Queue,
        RaftNode,
        Versioned,
    ]:
        assert generic[stock].__args__ == (stock,)


def test_an_import_of_all_names_keeps_those_of_the_standard_library():
    names = {}
    exec("from queue import Queue\nfrom kontiki_raft import *", names)
    assert (names["Queue"].__module__, names["Map"]) == ("queue", Map)
