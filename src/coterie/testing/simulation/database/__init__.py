"""Puts the application's SQL database into a universe: a real PostgreSQL server, or SQLite files.

The simulated host `db` speaks PostgreSQL's wire protocol and forwards the work to a real server, so the
application's SQL runs on PostgreSQL while its connections are subject to simulated faults. Start with `host`.
`drivers` redirects asyncpg, psycopg and psycopg2 to that host.
"""
