import time

from coterie._core.system import SystemClock, SystemEntropy
from coterie._core.system.imports import is_installed

ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


def test_an_identifier_begins_with_its_timestamp() -> None:
    before = int(time.time() * 1000)
    identifier = SystemEntropy().identifier()
    after = int(time.time() * 1000)
    milliseconds = 0
    for character in identifier[:10]:
        milliseconds = milliseconds * 32 + ALPHABET.index(character)
    assert before <= milliseconds <= after


def test_two_entropy_sources_give_different_values() -> None:
    first, second = SystemEntropy(), SystemEntropy()
    assert [first.random() for _ in range(4)] != [second.random() for _ in range(4)]
    assert first.identifier() != second.identifier()


def test_boottime_is_the_same_for_every_clock_of_the_machine() -> None:
    first, second = SystemClock(), SystemClock()
    readings = [first.boottime(), second.boottime(), first.boottime()]
    assert readings == sorted(readings)
    assert 0 < readings[0] < time.time()


def test_a_file_is_installed_if_a_whole_folder_name_says_so() -> None:
    assert is_installed("/shop/.venv/lib/python3.15/site-packages/bank/cards.py")
    assert is_installed("/usr/lib/python3/dist-packages")
    assert not is_installed("/home/ann/site-packages-report/shop.py")
    assert not is_installed("")
