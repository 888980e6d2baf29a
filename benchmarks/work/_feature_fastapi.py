"""The peer of `features.py` for services: FastAPI on uvicorn, with the caller of `_feature_http.py`."""

import os
import socket
import sys
from typing import Annotated

import uvicorn
from fastapi import Body, FastAPI

from ._feature_http import CASES
from ._feature_protocol import obey, say
from ._feature_values import Order

api = FastAPI()


@api.post("/Mirror/echo")
async def echo(given: Annotated[list[Order], Body(embed=True)]) -> list[Order]:
    return given


def serve() -> None:
    host, _, port = os.environ["FEATURE_HTTP"].partition(":")
    listening = socket.create_server((host, int(port)))
    say("ready")
    uvicorn.Server(uvicorn.Config(api, log_config=None, access_log=False, lifespan="off")).run([listening])


if __name__ == "__main__":
    if sys.argv[1] == "work":
        serve()
    else:
        obey(CASES)
