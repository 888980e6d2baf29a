"""The Django migrations for Coterie's SQL tables.

`0001_initial` creates the step and outbox tables, and `0002_admin` adds the proxy models for Django's admin.
`coterie.django.models` describes these models.
"""
