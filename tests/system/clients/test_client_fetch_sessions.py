"""Every client keeps receiving from partitions that were idle. Those that support it use a fetch session for that."""

from collections.abc import Callable

from tests.system.clients.fixtures import Opened
from tests.system.clients.scenario_tools import take

PARTITIONS = 6


def test_records_arrive_from_each_partition_in_turn(clients: Opened, topic: Callable[..., str]) -> None:
    name = topic(partitions=PARTITIONS)
    consumer = clients.consumer()
    consumer.assign([(name, partition) for partition in range(PARTITIONS)])
    producer = clients.producer()
    for number, partition in enumerate((0, 5, 3, 5)):
        producer.send(name, partition, b"%d" % number)
        producer.flush()
        assert [(one.partition, one.value) for one in take(consumer, 1)] == [(partition, b"%d" % number)]
