"""A gRPC server that stands for a payment provider. It does not use Coterie.

python app.py 127.0.0.1:9000
"""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import grpc
from sqlalchemy import create_engine, text

LIMIT_CENTS = 600

engine = create_engine(os.environ.get("PAYMENTS_DATABASE_URL", "sqlite:///payments.db"))
messages, stubs = grpc.protos_and_services("payments.proto")


def execute(statement: str, **values: object) -> None:
    """Run a statement in its own transaction."""
    with engine.begin() as connection:
        connection.execute(text(statement), values)


class Payments:
    """Implements payments.proto."""

    def Charge(self, payment: Any, context: Any) -> Any:  # noqa: N802
        """Charge an amount, unless the key is known."""
        if payment.cents > LIMIT_CENTS:
            context.abort(grpc.StatusCode.FAILED_PRECONDITION, "the card has a limit")
        statement = "INSERT INTO charges VALUES (:key, :order_id, :cents) ON CONFLICT (key) DO NOTHING"
        execute(statement, key=payment.key, order_id=payment.order_id, cents=payment.cents)
        return messages.Reply()

    def Refund(self, payment: Any, _context: Any) -> Any:  # noqa: N802
        """Set the amount of the key to zero."""
        statement = (
            "INSERT INTO charges VALUES (:key, :order_id, 0) ON CONFLICT (key) DO UPDATE SET cents = 0"
        )
        execute(statement, key=payment.key, order_id=payment.order_id)
        return messages.Reply()


if __name__ == "__main__":
    execute("CREATE TABLE IF NOT EXISTS charges (key text PRIMARY KEY, order_id text, cents integer)")
    server = grpc.server(ThreadPoolExecutor(4))
    stubs.add_PaymentsServicer_to_server(Payments(), server)
    server.add_insecure_port(sys.argv[1])
    server.start()
    server.wait_for_termination()
