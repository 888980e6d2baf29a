"""Says which members of public classes are internal, although their names have no underscore.

The API reference, the types of `.sync` and tests/tidy/test_public_types.py leave these members out.
"""

from __future__ import annotations

import griffe

__all__ = ["HideInternalMembers", "is_internal"]

INTERNAL = {
    # The core
    "Authorizer": "enforce denial",
    "BaseTables": "__init__ start_with_new_id",
    "Batch": "submit",
    "Codec": "screen",
    "Connection": "__init__",
    "Declarations": "errors payload_hook presence authorizer state",
    "Extensible": "extensions",
    "Handle": "__init__ staged result_for",
    "Lease": "__init__ node_lease occupants checks fences when_lost lose end",
    "Lockable": "__init__",
    "MapValues": "*",
    "Member": "worker label serves",
    "MountedNode": "__init__",
    "Node": "open_gateway call facts",
    "NodeStatus": "facts",
    "Operation": "call",
    "Retry": "applied_to",
    "RunSet": "__init__",
    "RunStatus": "of",
    "Schedule": "__init__ label run starts_runs key first_record call_for draft_tick read refreshed wait_for",
    "Schedules": "definition_of records failing prefix_for",
    "Signal": "message",
    "RemoteHandle": "__init__",
    "RemoteWorkflow": "__init__ attempt is_a_run remote_run settle",
    "SqlStep": "__init__ attempt settle once",
    "Starter": "__init__ staged check_staged",
    "StepKind": "*",
    "StoredSchedule": "label run key first_record call_for",
    "StrongMap": "__init__ description after_edit",
    "Synchronous": "__init_subclass__ presence",
    "Task": "__init__ check_awaited delay of as_step call inputs errors job step_of notify_cancelled "
    "retry_risk",
    "Transaction": "__init__ resource enlist",
    "Transactional": "__init__",
    "Workflow": "check_awaited staged to_start authorize_start digest_of result_of on_schedule runs",
    "WorkflowDefinition": "*",
    # Extensions
    "ActorSpec": "__init__ method method_at",
    "BaseLedger": "tile signer policy",
    "BaseTopic": "address restore is_like with_dead_letters staged outgoing key_for binding",
    "BaseView": "load save write_result call retried",
    "Broker": "send_patiently is_transactional check_engine send call_on_sender_thread "
    "close_connections publish call "
    "starter queues task revocations attach_worker",
    "CeleryWorker": "load",
    "Checkpoint": "signers",
    "Database": "variable",
    "Edge": "__init__ start stop connection",
    "Limiter": "usage",
    "MapSpec": "visible no_transactions",
    "MemoryNetwork": "wire",
    "MergedMap": "description",
    "Permissions": "grant",
    "Subscription": "__init__ transaction",
    "Switchboard": "*",
    "TopicDefinition": "*",
    "TypedFormat": "types",
    "Window": "seen watermark",
    # The simulator
    "Environment": "__init__ lock_waits",
    "Host": "__init__",
    "Process": "__init__ end",
    "Storm": "__init__",
    "Tape": "stream",
    "World": "engine_faults replace_disk",
}
"""The internal members, by the class that defines them. `__init__` means that only Coterie creates one."""


def is_internal(class_name: str, member: str) -> bool:
    """Return whether only Coterie uses a member of a class."""
    names = INTERNAL.get(class_name, "").split()
    return member in names or "*" in names


class HideInternalMembers(griffe.Extension):
    """Removes the internal members from what griffe, the parser behind the API reference, has read."""

    def on_class(self, *, cls: griffe.Class, **_: object) -> None:
        for name in list(cls.members):
            if is_internal(cls.name, name):
                cls.del_member(name)
