"""A failing registry fails the query. It never makes a valid record look undecodable."""

from collections.abc import Iterator

import pytest

from tests.support.schema_registry import StubRegistry, avro_record, record_schema, register, stub_registry
from tests.unit.pyspark_sealog.formats.decoding import column, new_builder
from wire.schemas.errors import RegistryError

SCHEMA = record_schema("Order", id="int")


@pytest.fixture
def registry() -> Iterator[StubRegistry]:
    with stub_registry() as server:
        register(server.url, "t-value", SCHEMA)
        yield server


@pytest.mark.parametrize("status", [401, 404, 503])
def test_a_failure_is_an_error_in_permissive_mode_and_is_not_cached(
    registry: StubRegistry, status: int
) -> None:
    options = {"schema.registry.timeout.ms": "1", "decodeMode": "permissive", "valueFormat": "avro"}
    builder, record = new_builder(registry.url, "t", **options), avro_record(1, SCHEMA, {"id": 7})
    registry.failures = [status] * 100
    with pytest.raises(RegistryError, match=f"cannot get schema id 1 .* HTTP {status}"):
        column(builder, "value", record)
    registry.failures = []
    assert column(builder, "value", record) == [{"id": 7}]


def test_requests_carry_the_credentials_and_are_retried_on_all_urls(registry: StubRegistry) -> None:
    registry.failures = [503]
    credentials = {"schema.registry.basic.auth.user.info": "ann:secret"}
    new_builder(f"http://127.0.0.1:1,{registry.url}", "t", valueFormat="avro", **credentials)
    assert registry.authorizations == ["Basic YW5uOnNlY3JldA=="] * 2
