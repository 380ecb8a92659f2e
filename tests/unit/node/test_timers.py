"""Check that the scheduler fires each timer once, in a fixed order, and never sleeps past a deadline."""

from __future__ import annotations

from coordlib.node.timers import NEVER, Timer, TimerScheduler


def test_due_timers_fire_once_in_the_order_in_which_they_were_added() -> None:
    scheduler, fired = TimerScheduler(), []
    scheduler.add(
        {
            Timer(20): lambda now: fired.append("first"),
            Timer(10): lambda now: fired.append("second"),
            Timer(30): lambda now: fired.append("later"),
        }
    )
    assert scheduler.deadline == 10
    scheduler.run(25)
    scheduler.run(25)
    assert (fired, scheduler.deadline) == (["first", "second"], 30)


def test_the_deadline_follows_a_timer_that_is_brought_forward() -> None:
    scheduler, timer = TimerScheduler(), Timer()
    scheduler.add({timer: lambda now: None})
    for at in (50, 20, 40):
        timer.no_later_than(at)
    assert timer.at == scheduler.deadline == 20


def test_a_cancelled_or_removed_timer_does_not_fire() -> None:
    scheduler, cancelled, removed = TimerScheduler(), Timer(10), Timer(10)
    fired: list[int] = []
    scheduler.add({cancelled: fired.append, removed: fired.append})
    cancelled.set(NEVER)
    scheduler.remove({removed: fired.append})
    scheduler.run(10)
    assert (fired, scheduler.deadline) == ([], NEVER)


def test_a_timer_that_sets_itself_again_waits_for_the_next_turn() -> None:
    """A timer that keeps rescheduling itself must not prevent the node from reading its input."""
    scheduler, timer = TimerScheduler(), Timer(0)
    scheduler.add({timer: timer.set})
    scheduler.run(7)
    assert scheduler.deadline == 7
