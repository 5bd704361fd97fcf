import re
from pathlib import Path

import pytest

MANUAL = (Path(__file__).parents[2] / "docs/python.md").read_text()
PROGRAMS = re.findall(r"```python\n(.*?)```", MANUAL, re.DOTALL)


@pytest.mark.parametrize("number", range(4))
def test_a_program_of_the_manual_prints_what_its_comments_say(number, spawn):
    output, errors = spawn(PROGRAMS[number]).communicate(timeout=60)
    assert output.splitlines() == re.findall(r"print\(.*  # (.*)", PROGRAMS[number]), errors
