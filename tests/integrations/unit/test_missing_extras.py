"""An integration whose library is not installed says what to install."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.nightly

PROGRAM = """
import importlib, sys

class Missing:
    def find_spec(self, name, path, target=None):
        if name in {"billiard", "celery", "kombu", "django", "grpc", "httpx", "pyspark"}:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)

sys.meta_path.insert(0, Missing())
for module in ("celery", "django", "integrations.grpc", "integrations.spark", "integrations.yarn"):
    try:
        importlib.import_module(f"coterie.{module}")
    except ModuleNotFoundError as error:
        print(error)
"""


def test_the_error_names_the_missing_extra() -> None:
    ran = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    hints = [line.partition(": ")[2] for line in ran.stdout.splitlines()]
    assert hints == [
        f"pip install 'coterie[{extra}]'" for extra in ("celery", "django", "grpc", "spark", "yarn")
    ]
