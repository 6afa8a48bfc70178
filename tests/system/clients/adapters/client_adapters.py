"""The clients that every scenario runs through."""

import pytest

from tests.system.clients.adapters.adapter_aiokafka import AioKafka
from tests.system.clients.adapters.adapter_base import Client
from tests.system.clients.adapters.adapter_confluent import Confluent
from tests.system.clients.adapters.adapter_go import FranzGo, KafkaGo, Sarama
from tests.system.clients.adapters.adapter_java import Java
from tests.system.clients.adapters.adapter_kafka_python import KafkaPython
from tests.system.clients.adapters.adapter_kafkajs import KafkaJs

CLIENTS: tuple[type[Client], ...] = (
    KafkaPython,
    AioKafka,
    Confluent,
    Java,
    FranzGo,
    Sarama,
    KafkaGo,
    KafkaJs,
)

MAIN_CLIENTS_BY_DEFAULT = tuple(
    pytest.param(client, id=client.name, marks=() if client in (Confluent, Java) else pytest.mark.soak)
    for client in CLIENTS
)
"""Parameters for a slow scenario: librdkafka (transactions v1) and Java (v2) always run, the others under `--soak`."""
