from coterie.errors import FinalError


class Declined(Exception):
    pass


def charge() -> None:
    raise FinalError(Declined())
