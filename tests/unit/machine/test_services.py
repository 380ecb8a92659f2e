"""Check that the service registry lists each host for as long as the host's session is alive."""

from __future__ import annotations

import pytest

from coordlib.errors import QuotaExceeded, UsageError
from coordlib.machine.limits import Limits
from coordlib.machine.services import Services
from coordlib.machine.sessions import Sessions
from tests.support.harnesses.machine import MachineDriver, restore, snapshot


def ready(limits: Limits | None = None) -> tuple[MachineDriver, int, int]:
    driver = MachineDriver(limits)
    return driver, driver.open("one"), driver.open("two")


def test_a_service_is_listed_with_all_its_hosts() -> None:
    driver, one, two = ready()
    assert driver.run(two, Services.register.encode("stock", "host-2")) == [True]
    assert driver.run(one, Services.register.encode("stock", "host-1")) == [True]
    driver.run(one, Services.register.encode("billing", "host-1"))
    billing = ["billing", one, "one", "host-1", 1000]
    stock = [["stock", one, "one", "host-1", 1000], ["stock", two, "two", "host-2", 1000]]
    assert driver.ask(Services.listing.encode("stock")) == [stock, False]
    assert driver.ask(Services.listing.encode()) == [[billing, *stock], False]
    assert driver.ask(Services.listing.encode("none")) == [[], False]


def test_registering_again_changes_nothing_unless_the_instance_is_new() -> None:
    driver, one, _ = ready()
    driver.run(one, Services.register.encode("stock", "host-1"))
    driver.now_ms += 5
    assert driver.run(one, Services.register.encode("stock", "host-1")) == [False]
    assert driver.ask(Services.listing.encode())[0][0][3:] == ["host-1", 1000]
    assert driver.run(one, Services.register.encode("stock", "other")) == [False]
    assert driver.ask(Services.listing.encode())[0][0][3:] == ["other", 1005]


def test_a_registration_is_removed_by_unregister_or_when_its_session_ends() -> None:
    driver, one, two = ready()
    for session in (one, two):
        driver.run(session, Services.register.encode("stock", "host"))
        driver.run(session, Services.register.encode("billing", "host"))
    assert driver.run(one, Services.unregister.encode("stock")) == [True]
    assert driver.run(one, Services.unregister.encode("stock")) == [False]
    assert [row[1] for row in driver.ask(Services.listing.encode("stock"))[0]] == [two]
    driver.run(0, Sessions.expire.encode([two]))
    assert [row[:2] for row in driver.ask(Services.listing.encode())[0]] == [["billing", one]]
    driver.run(one, Sessions.close.encode())
    assert driver.ask(Services.listing.encode()) == [[], False]
    assert driver.machine.counters["services"] == 0
    driver.machine.check_invariants()


def test_services_are_listed_page_by_page() -> None:
    driver, one, two = ready()
    for number in range(5):
        for session in (one, two):
            driver.run(session, Services.register.encode(f"service-{number}", ""))
    for service in (None, "service-3"):
        seen: list[tuple[str, int]] = []
        more = True
        while more:
            page, more = driver.ask(Services.listing.encode(service, seen[-1] if seen else None, 3))
            seen += [(row[0], row[1]) for row in page]
        wanted = range(5) if service is None else [3]
        assert seen == [(f"service-{number}", session) for number in wanted for session in (one, two)]


@pytest.mark.parametrize("limits", [Limits(services_max=3), Limits(session_services_max=3)])
def test_registrations_are_limited_before_append_and_when_applied(limits: Limits) -> None:
    driver, one, _ = ready(limits)
    for number in range(3):
        driver.run(one, Services.register.encode(f"service-{number}", ""))
    operation = Services.register.encode("another", "")
    driver.refusal(one, operation, QuotaExceeded)
    assert driver.run(one, Services.register.encode("service-1", "new")) == [False]
    driver.run(one, Services.unregister.encode("service-1"))
    driver.machine.check(one, 99, 0, operation)
    assert driver.run(one, operation) == [True]


def test_a_session_at_its_limit_does_not_block_other_sessions() -> None:
    driver, one, two = ready(Limits(session_services_max=1))
    driver.run(one, Services.register.encode("stock", ""))
    assert driver.run(two, Services.register.encode("stock", "")) == [True]


def test_a_service_must_have_a_name() -> None:
    driver, one, _ = ready()
    with pytest.raises(UsageError):
        driver.run(one, Services.register.encode("", "host"))


def test_services_survive_a_snapshot_with_their_sessions() -> None:
    driver, one, two = ready()
    for session in (one, two):
        driver.run(session, Services.register.encode("stück", "host"))
    copy = MachineDriver(machine=restore(snapshot(driver.machine)))
    for each in (driver, copy):
        each.run(0, Sessions.expire.encode([one]))
        each.machine.check_invariants()
        assert [row[:2] for row in each.ask(Services.listing.encode("stück"))[0]] == [["stück", two]]
    assert driver.machine.digest() == copy.machine.digest()
