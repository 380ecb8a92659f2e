"""Check that the simulator's model of the maps cannot overlook a command."""

from __future__ import annotations

import pytest

from coordlib.machine.commands import COMMANDS
from coordlib.machine.maps import Maps
from coordlib.testing.simulation.violation import Violation
from tests.simulation.checks.map_model import EXEMPT, MODELLED, MapModel
from tests.simulation.checks.marks import Marks
from tests.support.completeness import check_complete


def test_every_map_command_is_either_modelled_or_exempt() -> None:
    check_complete(
        required=[command.name for command in COMMANDS.values() if command.kind is Maps],
        listed=[command.name for command in (*MODELLED, *EXEMPT)],
        where="MODELLED (or, with a reason, EXEMPT) in tests/simulation/checks/map_model.py",
    )
    assert [command.name for command in MODELLED if command in EXEMPT] == []


def test_a_run_fails_at_a_map_command_that_is_neither_modelled_nor_exempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(MODELLED, Maps.pop)
    pop = Maps.pop.part(b"stock", b"pears")
    with pytest.raises(Violation, match=r"Maps\.pop.*add it to MODELLED"):
        MapModel(Marks()).apply(index=7, session=1, call=pop, results=[None, 7])
