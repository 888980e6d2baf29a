"""The command `coterie`, which is also `python -m coterie`."""

import gc

from ._ops import cli

__all__ = ["main"]


def main() -> None:
    """Run the command line, and exit."""
    gc.freeze()  # What was loaded stays: searching it for garbage would only take time.
    cli.main()


if __name__ == "__main__":
    main()
