"""Masks the secrets in the app's values before they are displayed. Only `masked` does so."""

import math
import re
from collections.abc import Mapping

from coterie._core.codec.descriptions import UNSET_KEY
from coterie._core.errors import InvalidArgument
from coterie._core.telemetry.logs import mask_secrets
from coterie._core.telemetry.secrets import MASK, MIN_SECRET, Secrets

_URL_PASSWORD = re.compile(r"(://[^/@:\s]*:)[^/@\s]+@")


def masked(plain: object, secrets: Secrets) -> object:
    """Return plain data without `secrets`, the values of names such as `password`, and passwords in URLs."""
    return mask_secrets(_without(plain, secrets))


def refuse_mask(text: str) -> None:
    """Raise `InvalidArgument` if an operator's input was copied from a masked value."""
    if MASK in text:
        raise InvalidArgument(
            f"the value contains {MASK}, which would replace a secret that is hidden from display",
            hint="write the real value there",
        )


def _without(plain: object, secrets: Secrets) -> object:
    if isinstance(plain, Mapping):
        return {
            _without(name, secrets): MASK if name in secrets.fields else _without(each, secrets)
            for name, each in plain.items()
            if name != UNSET_KEY
        }
    if isinstance(plain, (list, tuple)):
        return [_without(each, secrets) for each in plain]
    if not isinstance(plain, bool) and plain in secrets.values:
        return MASK
    if isinstance(plain, float) and not math.isfinite(plain):
        return repr(plain)  # JSON would turn it into null.
    if isinstance(plain, str) and len(plain) > MIN_SECRET:
        return _text_without(plain, secrets)
    return plain


def _text_without(text: str, secrets: Secrets) -> str:
    found = [each for each in secrets.values if type(each) is str and each in text]
    for secret in sorted(found, key=len, reverse=True):  # One may contain another.
        if len(secret) >= MIN_SECRET:
            text = text.replace(secret, MASK)
    return _URL_PASSWORD.sub(rf"\1{MASK}@", text)
