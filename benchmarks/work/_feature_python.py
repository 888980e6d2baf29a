"""The floor of `features.py` for commands: a Python process that does nothing."""

import subprocess
import sys
from collections import defaultdict

from ._feature_protocol import Case, finish, obey


def do_nothing(_size: int) -> None:
    subprocess.run([sys.executable, "-c", ""], check=True)
    finish()


if __name__ == "__main__":
    obey(defaultdict(lambda: Case(int, do_nothing)))
