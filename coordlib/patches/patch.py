"""Applying patches, and keeping track of those that do not fit."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import cached_property, reduce, wraps
from importlib import import_module
from typing import Any, Final, NamedTuple

from coordlib.errors import ConfigError
from coordlib.system import fork

__all__ = ["Function", "Library", "Patch", "When", "check", "defer", "install_deferred"]

log = logging.getLogger("coordlib")

Function = Callable[..., Any]

# Patches apply to the whole process, so this state does too.
_installed: Final[set[Patch]] = set()
_verified: Final[set[Patch]] = set()
_misfits: Final[dict[Patch, str]] = {}
_deferred: Final[list[tuple[str, Callable[[], object]]]] = []


class Library(NamedTuple):
    name: str
    tested_versions: str


class When(Enum):
    """The moment at which a patch is applied. The values are the terms that the reference page uses."""

    TRANSACTION = "first transaction"
    REGISTRATION = "registration"
    BRANCH = "branch"
    CALLEE = "callee"
    CALLER = "caller"
    DEFERRAL = "deferral"
    CHECK = "check"


@dataclass(frozen=True, eq=False)
class Patch:
    """
    The declaration of one attribute that coordlib replaces in another library.

    Attributes:
        module: The name of the module that contains the target.
        target: The path within that module, such as "Flask.dispatch_request".
        is_essential: Whether safety depends on the patch, so that transactions must fail without it.
        argument_count: The number of arguments that the replacement expects, not counting `self`. It is None if the
            replacement passes on whatever it receives.
        needs: The other private attributes that the replacement relies on. They belong to the patched class or object.
    """

    library: Library
    module: str
    target: str
    when: When
    reason: str
    is_essential: bool = True
    argument_count: int | None = None
    needs: tuple[str, ...] = ()

    @cached_property
    def attribute(self) -> str:
        return self.target.rpartition(".")[2]

    def install(self, wrap: Callable[[Function], Function]) -> None:
        """Replace the target with `wrap(original)` in the whole process, if it fits. Later calls have no effect."""
        if self in _installed:
            return
        with fork.importing:
            if (owner := self._find_unpatched_owner()) is not None:
                original = getattr(owner, self.attribute)
                if isinstance(original, property):
                    setattr(owner, self.attribute, original.getter(wrap(original.__get__)))
                else:
                    setattr(owner, self.attribute, wraps(original)(wrap(original)))
                _installed.add(self)

    def install_in_subclasses(self, wrap: Callable[[Function], Function]) -> None:
        """
        Like `install`, but also wrap the method in each present or future subclass that overrides it.

        `wrap` may return its argument to leave that method alone.
        """
        seen: set[Function] = set()

        def patch(cls: type[object]) -> None:
            method = getattr(cls, self.attribute)  # it may come from a mixin
            if method not in seen:
                seen.add(wrapper := wrap(method))
                if wrapper is not method:
                    setattr(cls, self.attribute, wraps(method)(wrapper))
            for subclass in cls.__subclasses__():
                patch(subclass)

        def init_subclass(cls: Any, /, **options: object) -> None:
            initialise = super(base, cls).__init_subclass__ if previous is None else previous.__get__(None, cls)
            initialise(**options)
            patch(cls)

        with fork.importing:
            if (base := self._find_unpatched_owner()) is not None:
                previous = vars(base).get("__init_subclass__")
                base.__init_subclass__ = classmethod(init_subclass)
                patch(base)
                _installed.add(self)

    def _find_unpatched_owner(self) -> Any:
        """Return the class or module that has the target, or None if the patch is installed or does not fit."""
        try:
            owner = reduce(getattr, self.target.split(".")[:-1], import_module(self.module))
        except (ImportError, AttributeError):
            self._reject("it does not exist")
            return None
        return owner if self not in _installed and self.fits(owner) else None

    def apply(self, instance: object, replacement: object) -> None:
        """Replace the attribute on one object, if it fits. Inside a transaction, call `check` before relying on it."""
        if self.fits(instance):
            setattr(instance, self.attribute, replacement)

    def wrap(self, instance: object, wrap: Callable[[Any], object]) -> None:
        """Like `apply`, but replace the attribute with `wrap(original)`."""
        if self.fits(instance):
            setattr(instance, self.attribute, wrap(getattr(instance, self.attribute)))

    def remove(self, instance: object) -> None:
        """Let an object use the method of its class again."""
        vars(instance).pop(self.attribute, None)

    def fits(self, owner: object) -> bool:
        """Return True if `owner` can be patched, and record a misfit otherwise. Only the first success costs time."""
        if self in _verified:
            return True
        if not self.require(owner, self.attribute, *self.needs):
            return False
        if self.argument_count is not None:
            count = self.argument_count + 1 if isinstance(owner, type) else self.argument_count
            if not _takes(getattr(owner, self.attribute), count):
                self._reject("its parameters have changed")
                return False
        _verified.add(self)
        return True

    def require(self, owner: object, *names: str) -> bool:
        """Return True if `owner` has attributes that the replacement relies on, and record a misfit otherwise."""
        for name in names:
            if not hasattr(owner, name):
                self._reject(f"{name} does not exist")
                return False
        return True

    def _reject(self, why: str) -> None:
        if self not in _misfits:
            consequence = "Transactions would be unsafe without it. " if self.is_essential else ""
            _misfits[self] = message = (
                f"coordlib cannot patch {self.module}.{self.target}, because {why}. {consequence}"
                f"Upgrade coordlib, or use a tested version of {self.library.name} ({self.library.tested_versions})"
            )
            log.warning("%s", message, extra={"event": "patch.misfit"})


def _takes(function: Function, count: int) -> bool:
    # Names are not compared, because tracing libraries wrap the same functions and choose their own.
    try:
        signature = inspect.signature(function)
        given = signature.bind(*range(count)).arguments
    except TypeError:
        return False
    except ValueError:  # compiled functions may have no signature
        return True
    return all(name in given or each.default is each.empty for name, each in signature.parameters.items())


def defer(module: str, install: Callable[[], object]) -> None:
    """Call `install` once, at the start of the first transaction by which the application has imported `module`."""
    _deferred.append((module, install))


def install_deferred() -> None:
    """Install the deferred patches of the libraries that have been imported by now."""
    for entry in _deferred.copy():
        module, install = entry
        if sys.modules.get(module) is not None:
            import_module(module)  # another thread may still be importing it
            with fork.importing:
                if entry in _deferred:
                    install()
                    _deferred.remove(entry)


def check() -> None:
    """Raise `ConfigError` if a patch that safety depends on did not fit."""
    for patch, message in _misfits.copy().items():
        if patch.is_essential:
            raise ConfigError(message)
