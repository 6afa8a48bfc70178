"""The pool of transactional ids."""

from pyspark_sealog.sink.member_ids import MAX_POOLED_IDS, MemberIds


def test_an_id_is_reused_only_by_a_later_batch_of_the_same_sink() -> None:
    ids = MemberIds()
    first = ids.acquire("s", 0)
    ids.release("s", 0, first)
    second = ids.acquire("s", 0)
    assert second != first, "the first task's transaction still waits for the batch's commit"
    ids.release("s", 0, second)
    assert ids.acquire("other", 5) not in (first, second)
    assert {ids.acquire("s", 1), ids.acquire("s", 1)} == {first, second}


def test_the_pool_is_bounded() -> None:
    ids = MemberIds()
    for number in range(1_000):
        ids.release("s", 0, str(number))
    assert sum(ids.acquire("s", 1).isdecimal() for _ in range(1_000)) == MAX_POOLED_IDS
