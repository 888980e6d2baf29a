"""These tests borrow the helpers for engines and processes."""

import sys
from pathlib import Path

sys.path += [str(Path(__file__).parents[1] / name) for name in ("coordination", "processes")]
