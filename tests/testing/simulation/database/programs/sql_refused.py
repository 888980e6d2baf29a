"""What is not simulated. The seed of a universe chooses which of it the workload tries, and ignores."""

import asyncio
import os
from contextlib import suppress

import psycopg
import pymysql

from coterie import App
from coterie.testing import Simulation

app = App("refused")
simulation = Simulation(app)


def run(sql: str, database: str = "shop") -> None:
    with psycopg.connect(dbname=database) as connection:
        connection.execute(sql)  # sends


ATTEMPTS = {
    'extension "nothing_like_it"': lambda: run("CREATE EXTENSION nothing_like_it"),
    "'now' in SQL": lambda: run("SELECT 'now'::timestamptz"),
    "transaction_timeout": lambda: run("SET transaction_timeout = '1s'"),
    "the second database 'other'": lambda: [run("SELECT 1", name) for name in ("shop", "other")],
    "a connection by pymysql": lambda: pymysql.connect(host="localhost"),
    "psycopg on the event loop": lambda: run("SELECT 1"),
    "COPY in SQL": lambda: run("COPY (SELECT 1) TO PROGRAM 'true'"),
}


@simulation.workload(pause_s=0.1)
async def careless() -> None:
    name, attempt = [*ATTEMPTS.items()][int(os.environ["ATTEMPT"])]
    with suppress(Exception):
        attempt() if "event loop" in name else await asyncio.to_thread(attempt)
