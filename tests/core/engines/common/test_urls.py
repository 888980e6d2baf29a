"""What all engines' URLs have in common is read alike, and errors show no password."""

import re
from urllib.parse import urlsplit

import pytest

from coterie._core.engines.common.urls import options_of, split_url
from coterie._core.node.engines import open_engine
from coterie._core.ports.engine import mask_url
from coterie._core.system import SystemClock, SystemEntropy
from coterie.errors import InvalidConfiguration


def test_url_options_are_parsed_and_unknown_ones_refused() -> None:
    parts = urlsplit("redis://host?prefix=a%20shop&ca_file=")
    assert options_of(parts, {"prefix", "ca_file"}) == {"prefix": "a shop", "ca_file": ""}
    with pytest.raises(InvalidConfiguration, match="unknown option: prefix") as refused:
        options_of(parts, {"timeout_s", "ca_file"})
    assert refused.value.hint == "choose from: ca_file, timeout_s"


@pytest.mark.parametrize("scheme", ["postgresql", "sqlite"])
@pytest.mark.parametrize("mark", "/?#[]")
async def test_a_password_that_was_not_escaped_is_refused_and_not_shown(scheme: str, mark: str) -> None:
    with pytest.raises(InvalidConfiguration) as refused:
        await open_engine(f"{scheme}://ann:one{mark}two@host/0", clock=SystemClock(), entropy=SystemEntropy())
    assert "write / as %2F" in str(refused.value)
    assert not {"one", "two"} & set(re.findall(r"\w+", str(refused.value)))


@pytest.mark.parametrize(
    "url",
    [
        "host=db password=hunter2:x",
        "postgresql://ann:hunter2?x=y@host/db",
        "redis://ann:hunter2",
        "etcd://ann:hunter2",
        "memory://ann:hunter2@host/a?b",
    ],
)
async def test_an_unparsable_url_is_not_quoted_in_the_error(url: str) -> None:
    with pytest.raises(InvalidConfiguration) as refused:
        await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    assert "hunter2" not in str(refused.value)


def test_a_url_is_split_into_its_parts() -> None:
    assert split_url("etcd://ann:p%2Fw@a:1,b:2?user=a@b").netloc == "ann:p%2Fw@a:1,b:2"
    with pytest.raises(InvalidConfiguration, match="port"):
        split_url("postgresql://a:5432,b:99999/db")


@pytest.mark.parametrize("scheme", ["postgresql", "redis", "etcd"])
@pytest.mark.parametrize("typo", [":/", ":///", "//", ":"])
async def test_a_mistyped_url_does_not_show_its_password(scheme: str, typo: str) -> None:
    url = f"{scheme}{typo}ann:hunter2@host/0"
    with pytest.raises(InvalidConfiguration) as refused:
        await open_engine(url, clock=SystemClock(), entropy=SystemEntropy())
    assert "hunter2" not in f"{refused.value} {mask_url(url)}"
