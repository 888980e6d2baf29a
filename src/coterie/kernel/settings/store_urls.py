"""The setting `store`: the URL of the main database, the URLs of splits, or both. No I/O."""

from __future__ import annotations

import re

from ...errors import InvalidConfiguration
from ...ports.engine import RotatingUrl, mask_url

__all__ = ["main_url", "split_urls"]

_NAME = r"(?:^|\s+)([A-Za-z][\w-]*)="
# `http://` can only be part of an option, such as the `monitor` of NATS.
_SCHEME = r"(?!https?:)(?:[A-Za-z][\w+.-]*://|(?:sqlite|memory):)"


def main_url(setting: str) -> str:
    """Return the URL that comes before the first `NAME=`; empty if there is none."""
    url = re.split(_NAME, setting)[0] if "=" in setting else setting
    if url and isinstance(setting, RotatingUrl):
        return RotatingUrl(lambda: [main_url(each) for each in setting.versions()])
    return url


def split_urls(setting: str) -> dict[str, tuple[str, ...]]:
    """Return the URLs of each `NAME=URL,URL`. A comma separates URLs only if a scheme follows it."""
    main, *parts = re.split(_NAME, setting) if "=" in setting else [setting]
    if "," in main and re.search(r",\s*(postgres|postgresql|sqlite)://", main):
        raise InvalidConfiguration(
            "store lists several databases, but does not say which map or split they are for",
            hint="write NAME=URL,URL; for several servers of one database, write the scheme only once",
        )
    found: dict[str, tuple[str, ...]] = {}
    for name, text in zip(parts[::2], parts[1::2], strict=True):
        urls = tuple(re.split(rf"\s*,\s*(?={_SCHEME})", text.strip()))
        if name in found:
            raise InvalidConfiguration(f"store names {name!r} twice", hint=f"write {name}=URL,URL")
        for url in urls:
            if not re.match(_SCHEME, url) or url.endswith(",") or re.search(rf"\s{_SCHEME}", url):
                raise InvalidConfiguration(
                    f"store needs a URL for {name!r}, not {mask_url(url)!r}",
                    hint=f"write {name}=URL,URL; the URL of the main database comes before all names",
                )
            if urls.count(url) > 1:
                raise InvalidConfiguration(f"store lists {mask_url(url)} twice for {name!r}")
        found[name] = urls
    return found
