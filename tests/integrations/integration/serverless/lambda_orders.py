"""A handler that is written for Lambda alone, with AWS's Powertools."""

from decimal import Decimal

from aws_lambda_powertools import Logger
from aws_lambda_powertools.event_handler import APIGatewayRestResolver

logger, api = Logger(), APIGatewayRestResolver()


@api.get("/orders/<number>")
def order(number):
    return {"number": number, "has_time": api.lambda_context.get_remaining_time_in_millis() > 0}


@logger.inject_lambda_context
def handler(event, context):
    return api.resolve(event, context) if "path" in event else {"price": Decimal("1.5"), "pair": (1, 2)}
