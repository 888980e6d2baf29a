"""Logs in to the console of a node that runs in another process."""

import httpx


def log_in(link: str) -> dict[str, str]:
    """Use a login link as a browser does, and return the header that carries the session."""
    page, _, secret = link.partition("#")
    answer = httpx.post(f"{page}/link", headers={"authorization": f"Bearer {secret}"}, timeout=None)
    return {"cookie": answer.raise_for_status().headers["set-cookie"].partition(";")[0]}
