from dataclasses import dataclass


@dataclass(frozen=True)
class Line:
    sku: str
