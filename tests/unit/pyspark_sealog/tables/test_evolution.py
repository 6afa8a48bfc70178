"""Which schema changes a table follows."""

import pytest
from pyspark.sql import types as T

from pyspark_sealog.errors import TableError
from pyspark_sealog.tables.evolution import alterations

INT, LONG, STRING = T.IntegerType(), T.LongType(), T.StringType()


def struct(**fields: T.DataType) -> T.StructType:
    return T.StructType([T.StructField(name, type_) for name, type_ in fields.items()])


def test_new_fields_are_added_at_any_depth_and_none_is_dropped() -> None:
    table = struct(old=INT, items=T.ArrayType(struct(a=INT)), named=T.MapType(STRING, struct(a=INT)))
    batch = struct(
        items=T.ArrayType(struct(A=INT, b=STRING)), named=T.MapType(STRING, struct(c=INT)), to=struct(x=INT)
    )
    assert list(alterations(table, batch)) == [
        "ADD COLUMNS (`items`.`element`.`b` string)",
        "ADD COLUMNS (`named`.`value`.`c` int)",
        "ADD COLUMNS (`to` struct<`x`: int>)",
    ]


def test_types_are_widened_but_never_narrowed() -> None:
    assert list(alterations(struct(a=INT, b=LONG), struct(a=LONG, b=INT))) == ["ALTER COLUMN `a` TYPE bigint"]


def test_any_other_change_of_type_is_refused() -> None:
    with pytest.raises(TableError, match=r"column to\.zip is int in the table but string in the topic"):
        list(alterations(struct(to=struct(zip=INT)), struct(to=struct(zip=STRING))))
