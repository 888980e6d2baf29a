"""Adapters that run unchanged AI agents in workflows, so that a crash repeats no finished call.

The agent's loop runs in the body of a workflow, and each call of a model or a tool is a step. Import the
adapter of your framework: `coterie.agents.pydantic_ai` or `coterie.agents.openai`. Each needs its extra.
"""

from .steps import ToolOptions

__all__ = ["ToolOptions"]
