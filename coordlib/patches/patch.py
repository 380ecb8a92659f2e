"""
Declaring and applying patches, and keeping track of those that do not fit.

coordlib replaces a function of another library where no public hook does the job, for example to notice that a Flask
view has raised. Each replacement is declared, so that it can be documented and checked against the installed library.

A `Patch` replaces one attribute of another library, a `PatchSet` groups the patches that are installed together, and a
`PrivateName` is an attribute that coordlib only reads. If the installed version of the library does not match one of
these declarations, that is a *misfit*. It is logged once. If the declaration is *essential*, which means that
transactions would be unsafe without it, `check` raises from then on.
"""

from __future__ import annotations

import inspect
import logging
from annotationlib import Format
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from functools import cached_property, partial, wraps
from importlib import import_module
from typing import Any, Final, NamedTuple

from coordlib.errors import ConfigError
from coordlib.system import fork

__all__ = ["PYTHON", "Function", "Library", "Patch", "PatchSet", "PrivateName", "When", "check"]

log = logging.getLogger("coordlib")

Function = Callable[..., Any]
Wrap = Callable[[Function], Function]
"""A function that takes the original function and returns its replacement."""

# Patches apply to the whole process, so this state does too.
_installed: Final[set[Patch]] = set()
_verified: Final[set[Patch]] = set()  # the patches that are known to fit
_misfits: Final[dict[PrivateName | Patch, str]] = {}  # each with its error message


class Library(NamedTuple):
    """A patched library, as it is named on the reference page and in error messages."""

    name: str
    tested_versions: str


PYTHON: Final = Library("Python", "3.14 to 3.15")


class When(Enum):
    """
    The moment at which a patch is applied.

    The reference page shows each value with its docstring. The first paragraph says when the patch is applied, and the
    second says how to avoid it.
    """

    LOCKS = "cluster object"
    """
    When a cluster object is created or started, or at the first lock after the library was imported.

    These patches let a lock protect rows. They cannot be avoided, but they never refuse anything unless you use a lock.
    """
    DECORATION = "first decorator"
    """
    When `@locked`, `@transactional` or `@leader_only` is first applied after the library was imported. coordlib then
    also searches the garbage collector's objects for existing routes, once.

    Use `with` blocks instead of these decorators.
    """
    CALLBACK = "first callback"
    """
    Before the first call of a handler, a watch or lock callback, or a hosted service, once the library has been
    imported.

    These patches cannot be avoided, but affect only those calls.
    """
    TRANSACTION = "first transaction"
    """
    When the process sets up a middleware, or begins or joins a transaction, if it has imported the library by then.
    Projections use transactions too.

    Run transactions in a process that does not use the library. To change only maps, use `update()` or
    `compare_and_set()`.
    """
    REGISTRATION = "registration"
    """
    When a SQLAlchemy engine or a Django database is registered.

    Register a `PostgreSQL` or `MariaDB` resource instead, and use the connection that `tx.enlist()` returns.
    """
    BRANCH = "branch"
    """
    On one connection, while it takes part in a transaction.

    Other connections are not affected. Those of psycopg2, asyncpg and SQLite are never patched.
    """
    CALLEE = "callee"
    """
    When the process declares a service, registers a resource, sets up coordlib's middleware or joins a transaction.

    Use another server or framework.
    """
    CALLER = "caller"
    """
    When you create a `ClientMiddleware` for aiohttp.

    Use httpx or requests.
    """
    DEFERRAL = "deferral"
    """
    When you name the library in `defer_until_commit()`, or when a process that has imported it serves a call. Later
    subclasses are patched through `__init_subclass__`.

    Send tasks and mail from `cluster.on_commit()`. A callee cannot avoid these patches.
    """
    CHECK = "check"
    """
    When you call `coordlib.testing.report_effects()`. That function imports whichever of the libraries are installed,
    and also adds an audit hook.

    Leave the check off, as it is by default.
    """


@dataclass(frozen=True, eq=False)
class Patch:
    """
    The declaration of one attribute that coordlib replaces in another library.

    `install` and `install_in_subclasses` patch a class or a module permanently. `apply` and `wrap` patch a single
    object, until `remove` is called. The *owner* is whichever class, module or object has the attribute.

    Attributes:
        module: The name of the module that contains the target.
        target: The path within that module, such as "Flask.dispatch_request".
        reason: A sentence for the reference page that says what the patch does.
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

    @cached_property
    def attribute(self) -> str:
        """The last part of `target`, such as "dispatch_request"."""
        return self.target.rpartition(".")[2]

    def install(self, wrap: Wrap) -> None:
        """Replace the target with `wrap(original)` in the whole process, if it fits. Later calls have no effect."""
        if self in _installed:
            return
        with fork.importing:  # makes forks wait for the import, and keeps two threads from patching at once
            owner = self._find_unpatched_owner()
            if owner is None:
                return
            original = getattr(owner, self.attribute)
            if isinstance(original, property):  # wrap its getter, and keep its setter and deleter
                setattr(owner, self.attribute, original.getter(wrap(original.__get__)))
            else:
                setattr(owner, self.attribute, wraps(original)(wrap(original)))
            _installed.add(self)

    def install_in_subclasses(self, wrap: Wrap) -> None:
        """
        Like `install`, but also wrap the method in each present or future subclass that overrides it.

        `wrap` may return its argument to leave that method alone.
        """
        wrappers: set[Function] = set()  # so that a subclass that merely inherits one is not wrapped again

        def patch_with_subclasses(cls: type[object]) -> None:
            method = getattr(cls, self.attribute)  # it may come from a mixin
            if method not in wrappers:
                wrapper = wrap(method)
                wrappers.add(wrapper)
                if wrapper is not method:
                    setattr(cls, self.attribute, wraps(method)(wrapper))
            for subclass in cls.__subclasses__():
                patch_with_subclasses(subclass)

        with fork.importing:
            base = self._find_unpatched_owner()
            if base is not None:
                _call_for_new_subclasses(base, patch_with_subclasses)
                patch_with_subclasses(base)
                _installed.add(self)

    def _find_unpatched_owner(self) -> Any:
        """Return the class or module that has the target, or None if the patch is installed or does not fit."""
        *owner_path, _ = self.target.split(".")
        try:
            owner = import_module(self.module)
            for name in owner_path:
                owner = getattr(owner, name)
        except ImportError, AttributeError:
            self._reject("it does not exist")
            return None
        if self in _installed or not self.fits(owner):
            return None
        return owner

    def apply(self, instance: object, replacement: object) -> None:
        """Replace the attribute on one object, if it fits. A misfit raises nothing here; call `check` for that."""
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
        """Return True if `owner` can be patched, and record a misfit otherwise. A success is cached."""
        if self in _verified:
            return True
        if not self.require(owner, self.attribute, *self.needs):
            return False
        if self.argument_count is not None:
            count = self.argument_count
            if isinstance(owner, type):
                count += 1  # the method is not bound, so it also takes `self`
            if not _takes_exactly(getattr(owner, self.attribute), count):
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
                patch = self._declare(module, target, reason=reason, is_essential=is_essential)
                install = patch.install_in_subclasses if in_subclasses else patch.install
                self.patches.append(patch)
                self._installers.append(partial(install, wrap))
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
        attribute = self.target.rpartition(".")[2]
        try:
            return getattr(owner, attribute)
        except AttributeError:
            _record_misfit(self, f"coordlib cannot read {self.module}.{self.target}, because it does not exist")
            return default


def _call_for_new_subclasses(base: Any, callback: Callable[[type[object]], None]) -> None:
    """Call `callback` with each subclass of `base` that is defined from now on, after its `__init_subclass__`."""
    original = vars(base).get("__init_subclass__")

    def init_subclass(cls: Any, /, **options: object) -> None:
        if original is None:
            super(base, cls).__init_subclass__(**options)
        else:
            original.__get__(None, cls)(**options)  # binds the classmethod to the new subclass
        callback(cls)

    base.__init_subclass__ = classmethod(init_subclass)


def _record_misfit(declared: PrivateName | Patch, problem: str) -> None:
    if declared not in _misfits:
        consequence = "Transactions would be unsafe without it. " if declared.is_essential else ""
        name, versions = declared.library
        _misfits[declared] = f"{problem}. {consequence}Upgrade coordlib, or use a tested version of {name} ({versions})"
        log.warning("%s", _misfits[declared], extra={"event": "patch.misfit"})


def _takes_exactly(function: Function, count: int) -> bool:
    """Return True if `function` accepts `count` positional arguments, and has no optional parameter beyond them."""
    # Names are not compared, because tracing libraries wrap the same functions and choose their own.
    try:
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        given = signature.bind(*range(count)).arguments
    except TypeError:  # the function does not accept this number of arguments
        return False
    except ValueError:  # compiled functions may have no signature
        return True
    remaining = [parameter for name, parameter in signature.parameters.items() if name not in given]
    # `bind` has succeeded, so each remaining parameter either has a default, or is *args or **kwargs, which are fine.
    return all(parameter.default is parameter.empty for parameter in remaining)


def check() -> None:
    """Raise `ConfigError` if a patch that safety depends on did not fit."""
    for declared, message in _misfits.copy().items():  # a copy, because another thread may record a misfit
        if declared.is_essential:
            raise ConfigError(message)
