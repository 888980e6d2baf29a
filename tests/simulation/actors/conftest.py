"""Actors are tested on the virtual cluster of the topics' tests."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "topics"))
