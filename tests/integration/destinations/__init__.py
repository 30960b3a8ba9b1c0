"""Real destination servers, one module per type, each implementing `destination.Server`."""

from tests.integration.destinations.http import HTTPServer
from tests.integration.destinations.kafka import KafkaServer
from tests.integration.destinations.postgresql import PostgreSQLServer
from tests.integration.destinations.rabbitmq import RabbitMQ
from tests.integration.destinations.sqs import SQSServer

SERVERS = (HTTPServer, KafkaServer, PostgreSQLServer, RabbitMQ, SQSServer)
"""The server types that ``tests/integration/test_destinations.py`` runs against."""
