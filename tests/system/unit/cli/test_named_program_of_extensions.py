"""The commands of extensions also act on the program that was named once."""

import pytest
from ops.cli.test_named_program import Run, nothing_is_loaded, run  # noqa: F401


@pytest.mark.usefixtures("nothing_is_loaded")
@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("topics email", "chose <named.py>"),
        ("security can user:ada Shop.buy", "chose <named.py>"),
        ("services call Shop.buy {}", "chose <named.py>"),
        ("topics named", "chose <named>"),
        ("topics absent.py", "chose <absent.py>"),
        ("topics stock", "not clear which program"),
    ],
)
def test_which_program_is_chosen(run: Run, line: str, said: str) -> None:  # noqa: F811
    assert said in run(line)
