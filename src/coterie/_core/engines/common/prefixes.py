"""Key ranges for engines that sort strings by their UTF-8 bytes, which equals code point order."""


def prefix_upper_bound(prefix: str) -> str | None:
    """Return the exclusive upper bound of the strings that start with `prefix`, or None if unbounded."""
    while prefix:
        last = ord(prefix[-1]) + 1
        if last == 0xD800:
            last = 0xE000  # Skip the surrogates, which UTF-8 cannot encode.
        if last <= 0x10FFFF:
            return prefix[:-1] + chr(last)
        prefix = prefix[:-1]
    return None
