"""What is put into a page comes out as text, and a page runs nothing but its own style and script."""

import re
from base64 import b64encode
from hashlib import sha256
from html.parser import HTMLParser

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie._ops.html import Template, element
from coterie.testing.simulation.diagram.drawing import Timeline


class Reader(HTMLParser):
    """Notes what a browser would see: elements, attributes and text."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.seen: list[object] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.seen.append((tag, *attrs))

    def handle_data(self, data: str) -> None:
        self.seen.append(data)


@given(st.text(st.characters(exclude_categories=["C"]), min_size=1))
def test_html_text_and_attributes_are_escaped_correctly(text: str) -> None:
    made = element("p", element("b", text), title=text)
    assert Reader(made).seen == [("p", ("title", text)), ("b",), text]


def test_elements_nest_and_other_text_is_escaped_wherever_it_is() -> None:
    items = (element("li", name) for name in ("<a>", "b"))
    made = element("ul", "&", items, ["<i>"], aria_label="x", class_=None, width=1.25)
    assert made == ('<ul aria-label="x" width="1.2">&amp;<li>&lt;a&gt;</li><li>b</li>&lt;i&gt;</ul>')
    assert element("line", x1=1.0) == '<line x1="1"/>'
    assert element("pre") == "<pre></pre>"


def test_the_content_security_policy_allows_the_style_and_script_of_the_page() -> None:
    template = Template(style="p > b { color: red; }", script="if (1 < 2 && 3 > 2) { }")
    page = template.render("<Nodes>", element("p", "up"))
    for name in ("style", "script"):
        [text] = re.findall(f"<{name}>(.*?)</{name}>", page, re.DOTALL)
        digest = b64encode(sha256(text.encode()).digest()).decode()
        assert f"{name}-src 'sha256-{digest}'" in template.content_policy
    assert "<title>&lt;Nodes&gt;</title>" in page


@pytest.mark.parametrize(
    ("start_s", "end_s", "labels"),
    [
        (0.0, 20.0, ["0 s", "2 s", "4 s", "6 s", "8 s", "10 s", "12 s", "14 s", "16 s", "18 s", "20 s"]),
        (
            24.9131,
            24.9149,
            [
                "24.9132 s",
                "24.9134 s",
                "24.9136 s",
                "24.9138 s",
                "24.9140 s",
                "24.9142 s",
                "24.9144 s",
                "24.9146 s",
                "24.9148 s",
            ],
        ),
        (1.0, 1.0, [f"{1 + tenth / 10} s" for tenth in range(11)]),
    ],
)
def test_an_axis_has_round_labels(start_s: float, end_s: float, labels: list[str]) -> None:
    timeline = Timeline(start_s, end_s, height=20)
    timeline.axis(0)
    assert re.findall(r">([\d.]+ s)<", timeline.render("time")) == labels
