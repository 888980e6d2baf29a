"""The API with which applications declare, start and control tasks and workflows."""
