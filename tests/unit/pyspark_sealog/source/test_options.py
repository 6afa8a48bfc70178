"""Invalid source options are refused with a message that names the option."""

import pytest

from pyspark_sealog.data_source import DefaultSource
from pyspark_sealog.errors import OptionError
from pyspark_sealog.source.options import source_options

BROKER = {"kafka.bootstrap.servers": "h:1"}
TOPIC = {"subscribe": "a"}


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, "exactly one of the options subscribe, subscribePattern and assign"),
        (TOPIC | {"assign": "{}"}, "not subscribe and assign"),
        (TOPIC | {"startingOfsets": "x"}, "did you mean startingOffsets"),
        (TOPIC | {"startingOffsets": "soon"}, "'soon' is not earliest, latest"),
        (TOPIC | {"startingOffsets": '{"a": [1]}'}, 'must have the form {"topic": {"0": 23}}'),
        (TOPIC | {"startingOffsets": '{"a": {"0": -3}}'}, "-3 for a-0"),
        (TOPIC | {"endingOffsets": "earliest"}, "cannot end at the earliest"),
        (TOPIC | {"startingOffsets": "latest"}, "cannot start at the latest"),
        (TOPIC | {"startingOffsets": '{"a": {"0": -1}}'}, "cannot start at the latest"),
        (TOPIC | {"minPartitions": "no"}, "'no' is not an integer"),
        (TOPIC | {"failOnDataLoss": "maybe"}, "'maybe' is not one of true, false"),
        (TOPIC | {"maxTriggerDelay": "soon"}, "is not a duration"),
        (TOPIC | {"columns": "headers"}, "set includeHeaders=true"),
        (TOPIC | {"valueFormat": "json"}, "from_json"),
        (TOPIC | {"keyFormat": "json", "keySchema": "a int"}, "from_json"),
        (TOPIC | {"valueFormat": "avro"}, "schema.registry.url is required"),
        (TOPIC | {"valueFormat": "avro", "schema.registry.url": "registry:8081"}, "does not start with http"),
        (TOPIC | {"valueFormat": "avro", "schema.registry.url": "http://a:b@c"}, "move the credentials"),
        (TOPIC | {"valueFormat": "avro", "valueMessage": "M"}, "does not apply to valueFormat=avro"),
        ({"subscribe": "a,b", "keyFormat": "protobuf"}, "keySubject is required"),
        ({"subscribePattern": "("}, "option subscribePattern"),
        ({"assign": '{"a": 1}'}, 'must have the form {"topic": [0, 1]}'),
        (TOPIC | {"kafka.auto.offset.reset": "earliest"}, "use startingOffsets"),
        (TOPIC | {"kafka.security.protocol": "TLS"}, "security.protocol is 'TLS'"),
        (TOPIC | {"kafka.security.protocol": "SASL_SSL", "kafka.sasl.mechanism": "GSSAPI"}, "'GSSAPI'"),
        (TOPIC | {"kafka.ssl.truststore.location": "store.jks"}, "must be a PEM file"),
        (TOPIC | {"kafka.ssl.truststore.password": "secret"}, "convert the store to PEM"),
        (TOPIC | {"kafka.isolation.level": "dirty"}, "not one of read_uncommitted"),
        (TOPIC | {"kafka.bootstrap.servers": "here"}, "'here' is not HOST:PORT"),
        (TOPIC | {"kafka.max.partition.fetch.bytes": str(1 << 31)}, "is not between 1 and 2147483647"),
    ],
)
def test_an_invalid_option_is_named(options: dict[str, str], message: str) -> None:
    source = DefaultSource(BROKER | options)
    with pytest.raises(OptionError) as raised:
        source.reader(source.schema())
    assert message in str(raised.value)


def test_tuning_options_of_the_kafka_connector_change_nothing() -> None:
    tuning = {"kafka.group.id": "g", "kafkaConsumer.pollTimeoutMs": "1", "kafka.max.poll.records": "9"}
    assert source_options(BROKER | TOPIC | tuning, streaming=True) == source_options(
        BROKER | TOPIC, streaming=True
    )


def test_bootstrap_servers_are_parsed_like_kafka_does() -> None:
    servers = {"kafka.bootstrap.servers": "PLAINTEXT://a:1, [::1]:2,"}
    assert source_options(servers | TOPIC, streaming=False).client.servers == ("a:1", "[::1]:2")
