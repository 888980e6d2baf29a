"""The command `coterie`, which is also `python -m coterie`."""

import gc

from ._core.system.signals import obey_sigterm


def main() -> None:
    """Run the command line, and exit."""
    obey_sigterm()  # First, because the imports take a while.
    from ._ops import cli

    gc.freeze()  # What was loaded stays: searching it for garbage would only take time.
    cli.main()


if __name__ == "__main__":
    main()
