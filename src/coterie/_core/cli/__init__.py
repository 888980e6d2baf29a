"""The command line. It is thin: the layers below do the work."""

from .main import main

__all__ = ["main"]
