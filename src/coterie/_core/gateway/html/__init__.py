"""Pages: HTML whose text is escaped by construction, in one style, light and dark.

    TEMPLATE = Template(style=".late { color: var(--accent); }")
    TEMPLATE.render("Nodes", element("h1", "Nodes"), element("p", "<b> is shown as it is", class_="late"))

A page loads nothing from elsewhere.
"""

from .markup import Markup, element
from .page import Template

__all__ = ["Markup", "Template", "element"]
