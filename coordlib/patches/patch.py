"""Applying patches, and keeping track of those that do not fit."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import partial, reduce, wraps
from importlib import import_module
from typing import Any, Final, NamedTuple

from coordlib.errors import ConfigError
from coordlib.system import fork

__all__ = ["PYTHON", "Function", "Library", "Patch", "PatchSet", "PrivateName", "When", "check"]

log = logging.getLogger("coordlib")

Function = Callable[..., Any]
Wrap = Callable[[Function], Function]

# Patches apply to the whole process, so this state does too.
_installed: Final[set[Patch]] = set()
_verified: Final[set[Patch]] = set()
_misfits: Final[dict[PrivateName | Patch, str]] = {}


class Library(NamedTuple):
    name: str
    tested_versions: str


PYTHON: Final = Library("Python", "3.11 to 3.15")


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
        argument_count: The exact number of arguments that the target must take, not counting `self`. Set it only if
            the replacement does the target's work itself, and would therefore have to understand a new parameter.
            Every other replacement passes on the arguments that it does not know.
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

    @fork.cached_property
    def attribute(self) -> str:
        return self.target.rpartition(".")[2]

    def install(self, wrap: Wrap) -> None:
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

    def install_in_subclasses(self, wrap: Wrap) -> None:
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
        _record_misfit(self, f"coordlib cannot patch {self.module}.{self.target}, because {why}")


class PatchSet:
    """
    The patches of one library that are installed together. Each is declared by decorating its wrapper::

        PATCHES = PatchSet(Library("Flask", "3.1"), When.TRANSACTION)

        @PATCHES.wrapper("flask", "Flask.dispatch_request", reason="Notices that a view has raised.")
        def _wrap_dispatch(dispatch: Function) -> Function: ...

    Nothing is replaced until `install` is called.
    """

    def __init__(self, library: Library, when: When) -> None:
        self.patches: list[Patch] = []
        self._declare = partial(Patch, library, when=when)
        self._installers: list[Callable[[], None]] = []

    def wrapper(
        self, module: str, *targets: str, reason: str, is_essential: bool = True, in_subclasses: bool = False
    ) -> Callable[[Wrap], Wrap]:
        """Return a decorator for a function that takes one of the targets and returns its replacement. See `Patch`."""

        def declare(wrap: Wrap) -> Wrap:
            for target in targets:
                self.patches.append(patch := self._declare(module, target, reason=reason, is_essential=is_essential))
                self._installers.append(partial(patch.install_in_subclasses if in_subclasses else patch.install, wrap))
            return wrap

        return declare

    def install(self) -> None:
        for install in self._installers:
            install()


@dataclass(frozen=True, eq=False)
class PrivateName:
    """
    The declaration of a private attribute that coordlib reads, but does not replace.

    Reading such a name with a default would let a rename change coordlib's behaviour silently. The fields are those of
    `Patch`.
    """

    library: Library
    module: str
    target: str
    reason: str
    is_essential: bool = True

    def read(self, owner: object, default: Any = None) -> Any:
        """Return the attribute of `owner`. If it does not exist, record a misfit and return `default`."""
        try:
            return getattr(owner, self.target.rpartition(".")[2])
        except AttributeError:
            _record_misfit(self, f"coordlib cannot read {self.module}.{self.target}, because it does not exist")
            return default


def _record_misfit(declared: PrivateName | Patch, problem: str) -> None:
    if declared not in _misfits:
        consequence = "Transactions would be unsafe without it. " if declared.is_essential else ""
        name, versions = declared.library
        _misfits[declared] = f"{problem}. {consequence}Upgrade coordlib, or use a tested version of {name} ({versions})"
        log.warning("%s", _misfits[declared], extra={"event": "patch.misfit"})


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


def check() -> None:
    """Raise `ConfigError` if a patch that safety depends on did not fit."""
    for declared, message in _misfits.copy().items():
        if declared.is_essential:
            raise ConfigError(message)
