"""The target of `coterie sim`: the project, with the `simulation.py` of each installed app."""

from django.utils.module_loading import autodiscover_modules

from .setup import app

__all__ = ["app"]

autodiscover_modules("simulation")
