"""Deferred calls."""

from storage.io.clock import Paced
from tests.support.sim.loop import SimScheduler


def test_paced_call_runs_soon_and_coalesces_requests_within_the_interval():
    scheduler = SimScheduler()
    begin, ran = scheduler.monotonic_ms(), []
    paced = Paced(scheduler, 10, lambda: ran.append(scheduler.monotonic_ms() - begin))
    paced.wake()
    paced.wake()
    assert not ran, "the callback never runs synchronously"
    scheduler.run_ready()
    assert ran == [0]
    for _ in range(3):
        paced.wake()
        scheduler.run_ready()
    scheduler.advance(9)
    assert ran == [0]
    scheduler.advance(1)
    assert ran == [0, 10]
    scheduler.advance(30)
    paced.wake()
    scheduler.run_ready()
    assert ran == [0, 10, 40]
    paced.wake()
    paced.close()
    scheduler.advance(30)
    assert ran == [0, 10, 40]
