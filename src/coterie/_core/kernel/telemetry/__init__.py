"""Metrics: counted cheaply where things happen, rendered when they are scraped."""

from .metrics import Counter, Family, Histogram, counter, counters, gauge, gauges
from .prometheus import render
from .red import Key, Meter, Reading, WorkKind

__all__ = [
    "Counter",
    "Family",
    "Histogram",
    "Key",
    "Meter",
    "Reading",
    "WorkKind",
    "counter",
    "counters",
    "gauge",
    "gauges",
    "render",
]
