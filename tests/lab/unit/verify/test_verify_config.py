"""What cannot be asked for is refused with what can."""

from typing import Any

import pytest
from lab.verify import VerifyConfig, system_for

from coterie.errors import InvalidArgument, InvalidConfiguration


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"members": 2}, "1 or 3, not 2"),
        ({"workloads": ("sett",)}, "no workload 'sett'"),
        ({"workloads": ()}, "no workload is asked for"),
        ({"workloads": ("set", "set")}, "named twice"),
        ({"faults": ("flood",)}, "no class of faults 'flood'"),
        ({"time_s": 0.1}, "time_s"),
        ({"clients": 0}, "clients"),
        ({"rate_per_s": 0.0}, "rate_per_s"),
        ({"recovery_s": 0.0}, "recovery_s"),
    ],
)
def test_what_makes_no_sense_is_refused(options: dict[str, Any], said: str) -> None:
    with pytest.raises(InvalidArgument, match=said):
        VerifyConfig(engine="sqlite", **options)


@pytest.mark.parametrize(
    ("config", "said"),
    [
        (VerifyConfig(engine="oracle"), "unknown engine 'oracle'.*sqlite, memory, .*etcd"),
        (VerifyConfig(engine="redis://h", settings={"save": ""}), "runs already"),
        (VerifyConfig(engine="redis://:hunter2@h", settings={"save": ""}), "^(?!.*hunter2).*runs already"),
    ],
)
def test_a_configuration_without_a_matching_system_is_refused(config: VerifyConfig, said: str) -> None:
    with pytest.raises((InvalidArgument, InvalidConfiguration), match=said):
        system_for(config)
