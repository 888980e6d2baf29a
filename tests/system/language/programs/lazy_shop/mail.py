from .base import app
lazy from .models import Line


@app.task
def send(line: Line) -> str:
    return f"sent {line.sku}"
