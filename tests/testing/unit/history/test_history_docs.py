"""The examples about histories in docs/reference/simulator.md run."""

import re
from pathlib import Path

from coterie.testing.history import MODELS, check, decode_history

PAGE = Path(__file__).parents[4] / "docs/reference/simulator.md"
TEXT = PAGE.read_text(encoding="utf-8").partition("\n## Check a history\n")[2]


def test_the_python_example_runs() -> None:
    (example,) = re.findall(r"```python\n(.*?)```", TEXT, re.DOTALL)
    exec(compile(example, str(PAGE), "exec"), {})


def test_the_records_are_a_history() -> None:
    (example,) = re.findall(r"```json\n(.*?)```", TEXT, re.DOTALL)
    assert check(decode_history(example), "register").ok


def test_each_model_is_described() -> None:
    described = re.findall(r"^\| `([a-z]+)` \|", TEXT, re.MULTILINE)
    assert set(MODELS) <= set(described)
