"""Adapters that run unmodified AI agents in workflows, so that a crash repeats no finished call.

The agent's loop runs in the body of a workflow, and each call to a model or a tool is a step. After a crash,
the body is replayed, and finished calls return their recorded results.

Import the adapter for your framework: `pydantic_ai`, `openai` or `langchain` in this package. Each adapter
needs its own extra. Start reading at `steps`, which all adapters share.
"""

from .steps import ToolOptions

__all__ = ["ToolOptions"]
