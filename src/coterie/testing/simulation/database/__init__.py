"""Connects a simulation to the application's SQL database: a real PostgreSQL server, or SQLite files.

The simulated host `db` speaks PostgreSQL's wire protocol and forwards the work to a real server, so the
application's SQL runs on PostgreSQL while its connections are subject to simulated faults. Start with `host`.
`drivers` redirects asyncpg, psycopg and psycopg2 to that host. There, a `session` rewrites each statement
(`dialect`), and sends it to a `backend` process of the real `server`. `setup` creates the tables once, as a
template that each simulation copies.
"""
