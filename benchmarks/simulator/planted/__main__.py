"""How soon does the default search of `coterie sim` find each planted bug, and is its mended twin quiet?

python -m benchmarks.simulator.planted [NAME ...] [--cpu-s 15] [--seed 0] [--twins 3]
"""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from coterie.testing.simulation.program import Campaign, Trial

FOLDER = Path(__file__).parent


def search(name: str, seeds: Sequence[int], cpu_s: float, *, mended: bool) -> Campaign:
    """Run universes of a program until one fails, or until they have used `cpu_s` of the processor."""
    os.environ["MENDED"] = str(int(mended))
    campaign = Campaign(Trial(app=f"{name}:app"), path=(str(FOLDER), *sys.path), seeds=seeds)
    with closing(campaign.run()) as universes:
        for progress in universes:
            if progress.cpu_s > cpu_s:
                break
    return campaign


def main() -> int:
    programs = sorted(file.stem for file in FOLDER.glob("[!_]*.py"))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("names", nargs="*", default=programs, help=", ".join(programs))
    parser.add_argument("--cpu-s", type=float, default=15, help="processor seconds for each search")
    parser.add_argument("--seed", type=int, default=0, help="the first universe")
    parser.add_argument("--twins", type=int, default=3, help="universes of each mended program")
    options = parser.parse_args()
    seeds, status = range(options.seed, options.seed + 10_000), 0
    print(f"{'program':20} {'universes':>9} {'CPU s':>6}  result")
    for name in options.names:
        hunted = search(name, seeds, options.cpu_s, mended=False)
        found, progress = hunted.failing, hunted.progress
        said = "MISSED" if found is None else found.message
        print(f"{name:20} {progress.done:9} {progress.cpu_s:6.1f}  {said}", flush=True)
        # The universe that has found the bug is the likeliest to raise a false alarm.
        again = dict.fromkeys([*([found.seed] if found else []), *seeds[: options.twins]])
        alarm = search(name, list(again), options.cpu_s, mended=True).failing
        if alarm is not None:
            print(f"{'':38} FALSE ALARM in universe {alarm.seed}: {alarm.message}", flush=True)
        status |= found is None or alarm is not None
    return status


if __name__ == "__main__":
    sys.exit(main())
