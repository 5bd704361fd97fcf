import asyncio
import contextlib
import inspect
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import FunctionType

import pytest
from support import eventually

import kontiki_raft
from kontiki_raft import AsyncSharedClient, Shared, SharedClient

MANUAL = (Path(__file__).parents[2] / "docs/python.md").read_text()
PROGRAMS = re.findall(r"```python\n(.*?)```", MANUAL, re.DOTALL)
IMPORTS = """
import asyncio, functools, logging
from kontiki_raft import *
from kontiki_raft.testing import Clusters
def process_some_records(shard: int, offset: int, token: int) -> int:
    return 1
"""
FRAGMENTS = re.findall(r"```py\n(.*?)```", MANUAL, re.DOTALL)
RECIPES = "\n".join([IMPORTS, PROGRAMS[0].partition("config =")[0], *FRAGMENTS])


@pytest.mark.parametrize(
    "checker", [["mypy", "--strict"], ["pyright", "--pythonpath", sys.executable]]
)
def test_a_type_checker_accepts_each_sample_of_the_manual(checker, tmp_path):
    for number, sample in enumerate([*PROGRAMS, RECIPES]):
        (tmp_path / f"sample{number}.py").write_text(sample)
    command = [sys.executable, "-m", *checker, "."]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout


@pytest.mark.parametrize("number", range(len(PROGRAMS)))
def test_a_program_of_the_manual_prints_what_its_comments_say(number, spawn):
    output, errors = spawn(PROGRAMS[number]).communicate(timeout=60)
    assert output.splitlines() == re.findall(r"print\(.*  # (.*)", PROGRAMS[number]), errors


@pytest.fixture
def recipes():
    names = {}
    exec(RECIPES, names)
    return names


def test_the_test_of_the_manual_passes(recipes, replicated):
    recipes["test_nails_are_counted"](replicated)


def test_the_asynchronous_calls_of_the_manual_keep_their_order(recipes, start):
    node = start(recipes["Stock"])[0]
    assert recipes["fill"](node) == list(range(1, 1001))
    assert asyncio.run(recipes["order"](node)) == 1005


def test_the_singleton_of_the_manual_publishes_its_address_and_works(recipes, start):
    shared = AsyncSharedClient(start(Shared)[0])

    async def main():
        leader = asyncio.create_task(recipes["lead"](shared, "web7"))
        while await shared.counter("rounds").get() == 0:
            assert not leader.done()
        assert (await shared.lock("leader").owner()).value == "web7"

    asyncio.run(asyncio.wait_for(main(), 40))


def test_the_worker_of_the_manual_continues_after_a_bad_job(recipes, start):
    node = start(Shared)[0]
    shared = SharedClient(node)
    for payment in ["bad", 5]:
        shared.queue("payments").push(payment)
    with ThreadPoolExecutor() as pool, contextlib.ExitStack() as stack:
        stack.callback(node.stop)
        pool.submit(recipes["work"], shared)
        eventually(lambda: shared.counter("balance").get() == 5)


def test_each_public_class_and_method_has_a_docstring():
    classes = [it for it in vars(kontiki_raft).values() if inspect.isclass(it)]
    assert [cls.__name__ for cls in classes if not cls.__doc__] == []
    methods = {
        f"{cls.__name__}.{name}": getattr(cls, name)
        for cls in classes
        for base in cls.__mro__
        if base.__module__.startswith("kontiki_raft")
        for name, it in vars(base).items()
        if name[0] != "_" and isinstance(it, property | staticmethod | FunctionType)
    }
    assert "Lock.try_acquire" in methods
    assert [name for name, it in methods.items() if not inspect.getdoc(it)] == []
