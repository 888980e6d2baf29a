"""The Django migrations for Coterie's SQL tables.

They create the step and outbox tables, the table that records which engine drains the outbox, and the proxy
models and permissions for Django's admin. `coterie.django.models` describes these models. The engine's own
data is migrated before them, by `coterie.django.apps`.
"""
