"""Two types never share a stored name unnoticed, and an inherited event reaches the handler of its own aggregate."""

from __future__ import annotations

import itertools
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, make_dataclass
from types import new_class
from typing import Any
from unittest.mock import Mock

import pytest

import coordlib
from coordlib import Aggregate
from coordlib.errors import UsageError
from coordlib.testing import given
from tests.support.programs import until


def event_class(module: str, name: str = "Ended", *bases: type) -> Any:
    kind = make_dataclass(name, [], bases=bases)
    kind.__module__ = module
    return coordlib.event(kind)


def aggregate_class(module: str, name: str, base: type = Aggregate, category: str = "", **body: Any) -> Any:
    return new_class(name, (base,), {"category": category}, lambda names: names.update(body, __module__=module))


def test_a_second_class_with_the_same_name_is_refused_however_both_are_used(cluster: coordlib.Cluster) -> None:
    stream = cluster.stream("mixed")

    def in_transaction(kind: Any) -> None:
        with cluster.transaction() as tx:
            tx.stream("mixed").append(kind())

    def in_aggregate(kind: Any) -> None:
        def ended(self: Any, event: Any) -> None: ...

        ended.__annotations__["event"] = kind
        cluster.aggregates(aggregate_class("shop", kind.__module__, ended=coordlib.event(ended)))

    confined: list[Callable[[Any], object]] = [
        lambda kind: list(stream.read(types=[kind])),
        lambda kind: cluster.consumer_group("group", {kind: print}, category="order"),
        in_aggregate,
    ]
    unconfined: list[Callable[[Any], object]] = [
        lambda kind: stream.append(kind()),
        lambda kind: list(cluster.events(types=[kind])),
        lambda kind: cluster.subscribe(after=0, types=[kind]).close(),
        lambda kind: cluster.consumer_group("group", {kind: print}),
        lambda kind: cluster.projection("view", {kind: print}),
        in_transaction,
    ]
    for number, first in enumerate(confined + unconfined):
        accepted = event_class("orders", f"Ended{number}")
        refused = event_class("news", f"Ended{number}")
        first(accepted)
        for second in unconfined if first in confined else confined + unconfined:
            with pytest.raises(UsageError, match=r'orders\.Ended\d and news\.Ended\d .*@coordlib.event\("news\.'):
                second(refused)
        first(accepted)
    assert stream.version() == 4


def test_readers_of_one_category_each_can_use_classes_of_one_name(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    kinds = {category: event_class(category, "Lapsed") for category in ("order", "news")}
    positions = {category: cluster.stream(f"{category}-1").append(("Lapsed", {})).position for category in kinds}
    for category, kind in kinds.items():
        seen = list(cluster.stream(f"{category}-1").read(types=[kind]))
        seen += cluster.events(category=category, types=[kind])
        with cluster.consumer_group(category, {kind: seen.append}, category=category) as group:
            assert group.wait(positions[category])
        assert [(event.stream, event.data) for event in seen] == [(f"{category}-1", kind())] * 3
    assert caplog.text.count("cannot be told apart") == 1
    with pytest.raises(UsageError, match="cannot be told apart"):
        list(cluster.stream("order-1").read(types=list(kinds.values())))


@pytest.mark.parametrize(
    ("how", "warnings"),
    [
        ("redefined", 0),
        ("main", 0),
        ("both named", 0),
        ("one named", 1),
        ("formerly", 1),
        ("both formerly", 1),
        ("subclass", 1),
    ],
)
def test_a_name_can_be_shared_with_a_warning_if_the_intent_is_unclear(
    how: str, warnings: int, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "__file__", __file__, raising=False)
    plain = event_class(__name__)
    named = coordlib.event("Ended")(event_class("news"))
    renamed = coordlib.event(formerly=["Ended"])(event_class("news", "Stopped"))
    pair = {
        "redefined": [plain, event_class(__name__)],
        "main": [plain, event_class("__main__")],
        "both named": [named, coordlib.event("Ended")(event_class("orders"))],
        "one named": [plain, named],
        "formerly": [plain, renamed],
        "both formerly": [renamed, coordlib.event(formerly=["Ended"])(event_class("orders", "Closed"))],
        "subclass": [plain, event_class("news", "Ended", plain)],
    }[how]
    for kinds in itertools.permutations(pair):
        caplog.clear()
        with coordlib.local() as cluster:
            cluster.stream("mixed").append([kind() for kind in kinds * 2])
            assert list(cluster.stream("empty").read(types=kinds[:1])) == []
        assert caplog.text.count("cannot be told apart") == warnings


def test_nested_classes_of_one_module_clash() -> None:
    nested = event_class("shop")
    nested.__qualname__ = "Order.Ended"
    with coordlib.local() as cluster, pytest.raises(UsageError, match=r"shop\.Order\.Ended"):
        cluster.stream("mixed").append([event_class("shop")(), nested()])


def test_two_aggregates_with_the_same_name_need_a_category() -> None:
    def card(module: str, category: str = "") -> Any:
        return aggregate_class(module, "Card", category=category, used=coordlib.event(lambda self: None))

    with coordlib.local() as cluster:
        cluster.aggregates(card("bank"))
        with pytest.raises(UsageError, match=r'category="game\.Card"'):
            cluster.aggregates(card("game"))
        with pytest.raises(UsageError, match=r"bank\.Card and game\.Card"):
            cluster.projection("view", {card("game").used: print})
        cluster.aggregates(card("game", "game.Card"))


class Paper(Aggregate):
    reason: str = ""

    @coordlib.event
    def voided(self, reason: str = "late") -> None:
        self.reason = reason


class Bill(Paper): ...


class RushBill(Bill): ...


class Quote(Paper, category="quote"): ...


class Ticket(Paper):
    @coordlib.event("Paper.voided")
    def voided(self, reason: str = "late") -> None:
        super().voided(reason.upper())


def void_one_of_each(cluster: coordlib.Cluster) -> list[int]:
    positions = []
    for kind in (Quote, Bill, Ticket, RushBill, Paper):
        with cluster.aggregates(kind).edit("1") as paper:
            paper.voided()
        positions.append(paper.position)
    return positions


def test_readers_of_an_inherited_event_get_only_that_of_their_aggregate(
    cluster: coordlib.Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    void_one_of_each(cluster)
    assert [event.type for event in cluster.events(types=[Paper.voided])] == ["Paper.voided"] * 5
    assert [event.stream for event in cluster.events(types=[Ticket.voided], limit=1)] == ["Ticket-1"]
    assert list(cluster.stream("quote-1").read(types=[Bill.voided])) == []
    with cluster.subscribe(after=0, types=[Bill.voided]) as events:
        assert {event.stream for event in itertools.islice(events, 2)} == {"Bill-1", "RushBill-1"}
    assert "Paper.voided" not in caplog.text


@pytest.mark.parametrize("consumer", ["consumer_group", "projection"])
@pytest.mark.parametrize("with_base", [False, True])
def test_an_inherited_event_reaches_the_handler_of_the_nearest_class(
    cluster: coordlib.Cluster, consumer: str, with_base: bool
) -> None:
    positions = void_one_of_each(cluster)
    expected: dict[type[Paper], list[str]] = {Bill: ["Bill-1", "RushBill-1"], Quote: ["quote-1"]}
    if with_base:
        expected[Paper] = ["Paper-1", "Ticket-1"]
    seen: dict[type[Paper], list[coordlib.Event]] = {kind: [] for kind in expected}
    with getattr(cluster, consumer)("papers", {kind.voided: seen[kind].append for kind in seen}) as worker:
        assert worker.wait(positions[3])
        assert not with_base or worker.wait(positions[4])
    assert {kind: sorted(event.stream for event in events) for kind, events in seen.items()} == expected


def test_an_inherited_event_of_an_unknown_aggregate_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    with coordlib.local() as cluster:
        for stream in ("Unimported-1", "Unimported-2", "Newer-1"):
            cluster.stream(stream).append(("Paper.voided", {}))
        assert list(cluster.events(types=[Bill.voided])) == []
    assert re.findall(r"is ignored in '(.+?)'", caplog.text) == ["Unimported-1", "Newer-1"]


def test_a_reader_that_names_a_stream_without_an_aggregate_gets_its_inherited_events(cluster: coordlib.Cluster) -> None:
    position = cluster.stream("audit-1").append(Bill.voided()).position
    assert [event.position for event in cluster.stream("audit-1").read(types=[Bill.voided])] == [position]
    handler = Mock(side_effect=[ValueError, None])
    with cluster.consumer_group("audits", {Bill.voided: handler}, category="audit", attempts=1) as group:
        assert group.wait(position, timeout=60)
        group.replay(position)
    assert [call.args[0].position for call in handler.call_args_list] == [position, position]


def test_a_projection_is_left_to_the_worker_that_knows_more_subclasses(caplog: pytest.LogCaptureFixture) -> None:
    old = aggregate_class("shop", "Receipt", Paper)
    new = aggregate_class("shop", "Receipt", Paper)
    aggregate_class("shop", "GiftReceipt", new)
    with (
        coordlib.local() as cluster,
        cluster.projection("papers", {old.voided: print}),
        cluster.projection("papers", {new.voided: print}),
    ):
        until(lambda: "has no handler for ['Paper.voided in GiftReceipt']" in caplog.text)


def test_methods_of_unrelated_aggregates_with_one_explicit_name_get_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with coordlib.local() as cluster:
        for name in ("Shop", "Road"):
            cluster.aggregates(aggregate_class("town", name, close=coordlib.event("Closed")(lambda self: None)))
    assert "let both methods take the same event class" in caplog.text


def test_siblings_that_override_an_event_under_its_name_get_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    class Voucher(Paper):
        @coordlib.event("Paper.voided")
        def voided(self, reason: str = "late") -> None: ...

    with coordlib.local() as cluster:
        for kind in (Ticket, Voucher, Bill):
            cluster.aggregates(kind)
    assert "cannot be told apart" not in caplog.text


class Cargo(Aggregate):
    @coordlib.event
    @dataclass
    class Booked: ...

    @coordlib.event
    def booked(self, event: Cargo.Booked) -> None: ...


class Voyage(Aggregate):
    @coordlib.event
    @dataclass
    class Booked: ...

    @coordlib.event
    def booked(self, event: Voyage.Booked) -> None: ...


def test_aggregates_with_event_classes_of_one_name_work_until_a_reader_selects_one(
    caplog: pytest.LogCaptureFixture,
) -> None:
    with coordlib.local() as cluster:
        cluster.aggregates(Cargo).update("1", lambda cargo: cargo.booked(Cargo.Booked()))
        cluster.aggregates(Voyage).update("1", lambda voyage: voyage.booked(Voyage.Booked()))
        assert '@coordlib.event("Voyage.Booked")' in caplog.text
        with pytest.raises(UsageError, match="cannot be told apart"):
            cluster.projection("view", {Cargo.booked: print})


def test_selecting_an_inherited_event_does_not_clash_with_another_base_class_of_that_name() -> None:
    def heir(module: str, name: str) -> Any:
        return aggregate_class(module, name, aggregate_class(module, "Base", archived=coordlib.event(lambda _: None)))

    kinds = {"Parcel-1": heir("shop", "Parcel"), "Login-1": heir("accounts", "Login")}
    with coordlib.local() as cluster:
        for stream, kind in kinds.items():
            cluster.aggregates(kind).update("1", lambda aggregate: aggregate.archived())
            assert [event.stream for event in cluster.events(types=[kind.archived])] == [stream]


@pytest.mark.parametrize("default", [[], field(default_factory=list)], ids=["list", "field"])
def test_a_mixin_with_a_mutable_field_must_be_a_dataclass(default: list[str]) -> None:
    class Tagged:
        tags: list[str] = default

        @coordlib.event
        def tagged(self) -> None: ...

    with pytest.raises(UsageError, match="Decorate Tagged with `@dataclass`"):
        new_class("Page", (Tagged, Aggregate))


def test_two_handlers_for_an_inherited_event_in_one_category_are_refused() -> None:
    twin = aggregate_class("shop", "Twin", Paper, category="quote")
    with coordlib.local() as cluster, pytest.raises(UsageError, match="two functions"):
        cluster.projection("view", {Quote.voided: print, twin.voided: id})


def test_an_event_of_a_mixin_or_a_borrowed_method_belongs_to_each_aggregate() -> None:
    class Closable:
        @coordlib.event
        def closed(self) -> None: ...

    class Door(Closable, Aggregate):
        @coordlib.event
        def opened(self) -> None: ...

    class Hatch(Closable, Aggregate):
        opened = Door.opened

    kinds: list[Any] = [Door, Hatch]
    with coordlib.local() as cluster:
        for kind in kinds:
            cluster.aggregates(kind).update("1", lambda each: (each.opened(), each.closed()))
        for kind in kinds:
            events = list(cluster.events(types=[kind.opened, kind.closed]))
            assert {event.stream for event in events} == {f"{kind.__name__}-1"}
            assert [event.type for event in events] == ["Hatch.opened", "Closable.closed"]


def test_super_runs_the_inherited_body_without_a_second_event() -> None:
    class Stub(Ticket):
        @coordlib.event
        def voided(self, reason: str = "late") -> None:
            super().voided(f"too {reason}")

    test = given(Stub).when(lambda stub: stub.voided()).then(Stub.voided())
    assert test.aggregate.reason == "TOO LATE"


class Undecorated(Paper):
    def voided(self, reason: str = "late") -> None:
        super().voided(reason)


class WithoutSuper(Paper):
    @coordlib.event
    def voided(self, reason: str = "late") -> None:
        Paper.voided(self)  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", [Undecorated, WithoutSuper])
def test_an_override_that_cannot_work_stores_nothing(kind: type[Paper]) -> None:
    with coordlib.local() as cluster:
        with pytest.raises(UsageError, match=r"super\(\)\.voided\(\)"):
            cluster.aggregates(kind).update("1", lambda paper: paper.voided())
        assert list(cluster.events()) == []


def test_an_undecorated_override_is_not_a_type() -> None:
    with coordlib.local() as cluster, pytest.raises(UsageError, match=r"Undecorated\.voided is not an event"):
        cluster.projection("view", {Undecorated.voided: print})
