"""`coterie doctor`, which finds what is wrong with a cluster and says what to do about it.

Read `doctor.py` first: it gathers the facts. `diagnosis.py` turns them into findings, and `checks.py` has the
advice for each kind of finding. `api_keys.py` has the rules for keys that expire.
"""

from .checks import DoctorCheck, Finding
from .diagnosis import Facts

__all__ = ["DoctorCheck", "Facts", "Finding"]
