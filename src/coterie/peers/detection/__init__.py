"""Failure detection: heartbeats, probes and gossip that indicate which members have died or are hanging.

Membership is decided by leases in the Store, but a lease takes time to expire. This package notices a failure
sooner, so that clients call a suspected node last, and so that a node that has crashed is evicted early. Its
results are only hints: all writes are fenced, so a wrong suspicion costs time but never correctness.

The protocol is SWIM with the Lifeguard extensions, plus φ accrual heartbeats. It is a state machine that
takes time and randomness as inputs. Read `gossip` first. `detector` connects it to the wire and the event
loop, `block` runs it on a node, and `failover` evicts crashed members.
"""

from .block import DetectionBlock

__all__ = ["DetectionBlock"]
