"""The hook for Flask."""

from collections.abc import Callable
from io import BytesIO
from types import SimpleNamespace
from typing import Any

from ..session import Session


def peek_at_body(environ: dict[str, Any]) -> bytes:
    """Return the body of a request, and leave it to be read again."""
    body = b""
    length = str(environ.get("CONTENT_LENGTH"))
    if length.isdecimal():
        body = environ["wsgi.input"].read(int(length))
        environ["wsgi.input"] = BytesIO(body)
    return body


def _subject_of(app: Any, environ: dict[str, Any]) -> str:
    try:
        endpoint, _ = app.create_url_adapter(app.request_class(dict(environ), shallow=True)).match()
    except Exception:  # noqa: BLE001 - the request itself reports it, or its middleware changes the path
        endpoint = "(a URL outside the app's map)"
    return f"{environ['REQUEST_METHOD']} {endpoint}"


def on_flask_request(
    app: Any, session: Session, original: Callable[..., Any], environ: dict[str, Any], start_response: object
) -> object:
    """Intercept a Flask app, whichever client calls it."""

    def send() -> object:
        statuses: list[str] = []
        own = {key: value for key, value in environ.items() if not key.startswith("werkzeug.")}
        own["wsgi.input"] = BytesIO(body)
        with app.app_context():  # If the test has one, the calls would share its `g` and its session.
            list(original(app, own, lambda status, *_: statuses.append(status)))
        return SimpleNamespace(status_code=int(statuses[-1][:3]))

    subject = _subject_of(app, environ)
    if session.wants(subject):
        body = peek_at_body(environ)
        session.try_call(subject, send, environ.get("PATH_INFO", "/"))
    return original(app, environ, start_response)
