from .base import app

stock = app.map("stock", int | None)
