"""An MCP server on stdio, whose tool adds a line to the file that the first argument names."""

import sys
from pathlib import Path

from mcp.server.mcpserver import MCPServer

server = MCPServer("counter")


@server.tool()
def refund(order: str) -> str:
    with Path(sys.argv[1]).open("a") as file:
        file.write(f"{order}\n")
    return f"refunded {order}"


server.run()
