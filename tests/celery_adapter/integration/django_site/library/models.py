import os

if os.environ.get("SEND_ON_IMPORT"):
    from .tasks import shelve

    shelve.delay("on import")
