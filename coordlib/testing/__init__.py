"""Tools for testing applications that use coordlib, including a deterministic, single-threaded cluster simulation."""

from importlib import import_module
from typing import TYPE_CHECKING

from coordlib.system import fork

if TYPE_CHECKING:
    from coordlib.testing.aggregates import given, stored
    from coordlib.testing.effects import report_effects
    from coordlib.testing.simulation.application import Application, Simulation, SimulationFailed, Summary, simulate
    from coordlib.testing.simulation.faults.kinds import FAULT_KINDS, FaultKind
    from coordlib.testing.simulation.threads import NotSimulated
    from coordlib.testing.stubs import vote_headers

__all__ = [
    "FAULT_KINDS",
    "Application",
    "FaultKind",
    "NotSimulated",
    "Simulation",
    "SimulationFailed",
    "Summary",
    "given",
    "report_effects",
    "simulate",
    "stored",
    "vote_headers",
]

# These names are imported lazily, because pytest imports this package on every run in order to load the plugin.
# Each submodule is listed with the names that it provides, separated by spaces.
_MODULES = {
    "aggregates": "given stored",
    "effects": "report_effects",
    "simulation.application": "Application Simulation SimulationFailed Summary simulate",
    "simulation.faults.kinds": "FAULT_KINDS FaultKind",
    "simulation.threads": "NotSimulated",
    "stubs": "vote_headers",
}

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name, even a misspelt one

    def __getattr__(name: str) -> object:
        for module, names in _MODULES.items():
            if name in names.split():
                with fork.importing:  # a forked child must not inherit a half-imported module
                    return getattr(import_module(f"{__name__}.{module}"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return __all__
