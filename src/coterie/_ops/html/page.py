"""The HTML skeleton and the style that all pages share."""

import base64
import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from .markup import Markup, element

# Each colour has a light and a dark variant. --accent is reserved for things that a person must act on.
_STYLE = """
:root { color-scheme: light dark;
  --paper: light-dark(#fafaf8, #121315);
  --panel: light-dark(#fff, #191b1d);
  --sunk: light-dark(#f1f1ee, #222528);
  --ink: light-dark(#1a1c1d, #ebecec);
  --soft: light-dark(#4c5053, #b3b7ba);
  --faint: light-dark(#686c6f, #8f9498);
  --line: light-dark(#e4e4e0, #2a2d30);
  --edge: light-dark(#c9cac6, #43484c);
  --accent: light-dark(#b23c08, #ff9860);
  --mono: 12.5px/18px ui-monospace, SFMono-Regular, Menlo, Consolas, "Liberation Mono", monospace; }
* { box-sizing: border-box; }
body { margin: 0 auto; padding: 24px; max-width: 1288px; background: var(--paper); color: var(--ink);
  font: 14px/20px -apple-system, "Segoe UI", Roboto, "Helvetica Neue", Arial, sans-serif;
  font-variant-numeric: tabular-nums; }
h1 { margin: 0; font-size: 22px; line-height: 28px; font-weight: 600; letter-spacing: -.01em; }
h2 { margin: 24px 0 8px; font-size: 15px; line-height: 20px; font-weight: 600; }
h3 { margin: 16px 0 4px; font-size: 14px; font-weight: 600; }
p { margin: 4px 0; max-width: 110ch; } .soft { color: var(--soft); }
a { color: inherit; text-underline-offset: 3px; text-decoration-color: var(--edge); }
code, pre, textarea { font: var(--mono); overflow-wrap: anywhere; }
pre { margin: 8px 0; padding: 8px 12px; border-radius: 6px; background: var(--sunk); white-space: pre-wrap; }
summary { cursor: pointer; }
.panel { margin: 8px 0; background: var(--panel); border: 1px solid var(--line); border-radius: 8px;
  overflow-x: auto; }
table { width: 100%; border-collapse: collapse; }
th { height: 28px; font-weight: 400; font-size: 12px; color: var(--faint); text-align: left;
  white-space: nowrap; }
td { height: 32px; border-top: 1px solid var(--line); }
th, td { padding: 0 24px 0 0; } :is(th, td):first-child { padding-left: 16px; }
:is(th, td).number { text-align: right; }
svg { display: block; } svg.fluid { width: 100%; height: auto; }
svg text { font: var(--mono); font-size: 11px; fill: var(--ink); }
svg .name { font-size: 12.5px; font-weight: 600; } svg .scale { fill: var(--faint); font-size: 10px; }
.axis { stroke: var(--edge); } .lane { stroke: var(--edge); stroke-width: 2; }
""".strip()


@dataclass(frozen=True, slots=True)
class Template:
    """A page template: the CSS that it adds to the shared style, and its script."""

    style: str = ""
    script: str = ""

    def render(self, title: str, *body: str | Iterable[str]) -> str:
        """Return a complete HTML document."""
        head = (
            element("meta", charset="utf-8"),
            element("meta", name="viewport", content="width=device-width, initial-scale=1"),
            element("title", title),
            element("style", Markup(self._full_style)),
        )
        script = element("script", Markup(self.script)) if self.script else ""
        page = element("html", element("head", head), element("body", *body, script), lang="en")
        return f"<!doctype html>\n{page}\n"

    @property
    def content_policy(self) -> str:
        """The Content-Security-Policy, which allows only this style, this script and same-origin requests."""
        return (
            f"default-src 'none'; style-src {_source(self._full_style)}; script-src {_source(self.script)}; "
            "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
        )

    @property
    def _full_style(self) -> str:
        return f"{_STYLE}\n{self.style}"


def _source(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"
