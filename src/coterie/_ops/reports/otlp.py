"""The standard `OTEL_*` variables that configure the export of metrics over OTLP.

As the specification demands, a bad value is logged and ignored: a platform may set these variables for all of
its programs, and that must not keep a node from starting.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.sdk.resources import Resource

__all__ = ["number", "resource", "wanted"]

_log = logging.getLogger("coterie.telemetry")


def _variable(*names: str) -> str:
    return next(filter(None, (os.environ.get(f"OTEL_{name}", "").strip().lower() for name in names)), "")


def number(name: str, default: float, least: float, most: float) -> float:
    """Return the variable `OTEL_<name>` as a number, or else `default`."""
    if text := _variable(name):
        with suppress(ValueError):
            if least <= float(text) <= most:
                return float(text)
        _log.warning("OTEL_%s must be from %g to %g, not %r; using %g", name, least, most, text, default)
    return default


def wanted() -> bool:
    """Return whether to export metrics.

    Logs a warning if the variables request an export that cannot work.
    """
    exporters = _variable("METRICS_EXPORTER")
    endpoint = _variable("EXPORTER_OTLP_METRICS_ENDPOINT", "EXPORTER_OTLP_ENDPOINT")
    if _variable("SDK_DISABLED") == "true" or not ("otlp" in exporters if exporters else endpoint):
        return False
    if _variable("EXPORTER_OTLP_METRICS_PROTOCOL", "EXPORTER_OTLP_PROTOCOL") not in {"", "http/protobuf"}:
        _log.warning("metrics are not exported: set OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf")
        return False
    with suppress(ImportError):
        if find_spec("opentelemetry.exporter.otlp.proto.http"):
            return True
    _log.warning("metrics are not exported: run `pip install 'coterie[otel]'`")
    return False


def resource(app: str, node: str) -> Resource:
    """Describe a node to a collector. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` take precedence."""
    from opentelemetry.sdk.resources import OTELResourceDetector, Resource

    ours = Resource.create({"service.name": app, "service.instance.id": node})
    return ours.merge(OTELResourceDetector().detect())
