"""Builds simple HTML pages in one shared style, with a light and a dark theme.

Text is escaped by construction: `element` escapes every string that is not `Markup`. Pages are self-contained
and load no external resources.

    TEMPLATE = Template(style=".late { color: var(--accent); }")
    TEMPLATE.render("Nodes", element("h1", "Nodes"), element("p", "<b> is shown as it is", class_="late"))

Read `markup.py` first, for `element`. `page.py` has `Template` and the style.
"""

from .markup import Markup, element
from .page import Template

__all__ = ["Markup", "Template", "element"]
