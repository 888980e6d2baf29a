"""Metrics: counted cheaply where things happen, rendered when they are scraped."""

from .metrics import (
    LATENCY_BUCKETS_S,
    Counter,
    Distribution,
    Family,
    Histogram,
    Sample,
    counter,
    counters,
    gauge,
    gauges,
)
from .prometheus import render
from .red import Key, Meter, Reading

__all__ = [
    "LATENCY_BUCKETS_S",
    "Counter",
    "Distribution",
    "Family",
    "Histogram",
    "Key",
    "Meter",
    "Reading",
    "Sample",
    "counter",
    "counters",
    "gauge",
    "gauges",
    "render",
]
