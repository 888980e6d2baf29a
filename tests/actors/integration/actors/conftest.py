"""These tests borrow the helpers for engines and processes."""

import sys
from pathlib import Path

sys.path += [
    str(Path(__file__).parents[3] / folder) for folder in ("core/locks", "system/integration/processes")
]
