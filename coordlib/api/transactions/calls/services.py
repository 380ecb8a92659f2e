"""
The proxies through which an application calls a service.

::

    inventory = cluster.service("inventory")  # hosted by another application, see `callees.hosting`
    with cluster.transaction():
        inventory.reserve("sku-1", 1)  # joins the transaction, whose calls all go to the same host

`Service` and `AsyncService` are the public proxies, and `_TypedService` wraps one of them if the application has given
the service's class. They turn a method into an `Operation`, which converts its arguments and result, and leave the call
itself to `service_calls`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine
from functools import lru_cache, partial
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, overload

from coordlib.api.base import Node
from coordlib.api.context.scope import Scope
from coordlib.api.transactions.calls.service_calls import ServiceCaller
from coordlib.api.transactions.calls.signatures import Operation
from coordlib.config.model import plain_name
from coordlib.errors import FlavourError, UsageError

__all__ = ["AsyncService", "Service", "check_service_name", "remember_service_name", "service_for"]

P = ParamSpec("P")
T = TypeVar("T")

_HOSTED_NAMES_ATTRIBUTE: Final = "_coordlib_service_names"  # see `remember_service_name`


class _ServiceBase:
    """The state that `Service` and `AsyncService` share. It has no public names, because they would hide operations."""

    def __init__(self, node: Node, name: str, *, within: Scope | None = None) -> None:
        self._node = node
        self._name = check_service_name(name)
        self._caller = ServiceCaller(node, self._name, within)

    def __repr__(self) -> str:
        return f"<coordlib.{type(self).__name__} {self._name!r}>"


class Service(_ServiceBase):
    """
    A proxy for a service that is hosted somewhere in the cluster. Calling a method runs the operation of that name.

    For example::

        with cluster.transaction():
            cluster.service("inventory").reserve("sku-1", 1)

    Inside a transaction of the same cluster object, the call joins that transaction. Calls are spread over the
    processes that host the service. Arguments and results must be values that a map can store without a `value_type`.
    To use other classes, pass the service's class to `Cluster.service`, or pass the method to `call`.

    A call that is cancelled or interrupted is dropped if it has not been sent yet. Otherwise, it may still run.

    Arguments and results can be nested 12 levels deep. If the call does not use the method's annotations, arguments are
    limited to 10 levels. A caller that does not have an object's class sends and receives the object as a dict, and
    missing fields get their defaults. Dicts keep their order. The unset fields of a pydantic model stay unset, unless
    the model is in a set.

    The host refuses an argument that does not fit its annotation, with a `ServiceError` whose `type_name` is
    "UsageError". Validators in an annotation never change the argument, and those that take a `ValidationInfo` are not
    run. A field whose value is the default of its class is not checked.

    If an argument has a field that the host's class does not declare, the host refuses the call, except in these cases:

    * The value is None or empty, and the caller's class does not give the field a different default.
    * The value is False or zero, and that is the field's default in the caller's class.
    * The host's class is a pydantic model with `extra="allow"`, which accepts any field.

    In a transaction:

    * A call that is resent still runs only once, and concurrent calls to one service run one at a time.
    * The method reads the committed state of maps and counters. Those reads are compared with the caller's pending
      changes, but are not checked at the commit. If the method reads more than 4,096 keys, the comparison treats it as
      having read the whole of each of those maps.
    * The method can register `on_commit` and `on_abort` hooks, which run in order in the host. It cannot register
      `before_commit` hooks.
    * If the caller dies, the service rolls back about a second after the caller's session ends, but not before a
      running method has returned.

    Callers notice a new host within a second. Each host runs 16 new calls at a time and queues the rest. A call skips
    this queue if its transaction has already used a database or a service. If no process hosts the service, a call
    waits for a host for up to half of its remaining time, so reloading the host causes no failures. If a host loses
    power, the calls that are routed to it wait for up to 8 seconds.

    Calls are relayed by a member. When that member stops, it waits up to 11 seconds for them to finish. If a call takes
    longer, or the member is killed, the call is resent if it belongs to a transaction, and otherwise raises `CallLost`.

    Only public methods are operations. Properties, nested classes and functions that are merely stored in an attribute
    are not.

    Raises:
        ServiceError: The operation raised an exception. The traceback is in the host's log. An exception that is
            declared with `coordlib.raises` arrives as its own class instead, unless the operation is called only by
            its name.
        TransactionConflict: The operation had a conflict in this transaction, which `transactional` retries.
        ServiceUnreachable: The call had no effect. If no host could be reached within half of the call's timeout, a
            transaction that catches this error can commit its writes only if it repeats the call successfully, or has
            made it in `with expecting(ServiceUnreachable):`. If the transaction has already called the service, or a
            host has refused the call, the commit always raises `TransactionAborted`.
        TransactionAborted: The operation has read a key, counter or stream that the transaction had changed, and so has
            seen its old value. See `coordlib.contrib.web.independent_calls`.
        CallTimeout, CallLost: There was no reply, so the operation may or may not have run. Inside a transaction,
            `TransactionAborted` is raised instead.
        ValueUnreadable: The operation has run, but its result does not match the caller's annotation.
    """

    @overload
    def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    def call(
        self, operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    def call(self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """
        Run an operation of the service and return its result. The class docstring lists the errors.

        Args:
            operation: The name of the operation, or a method such as `Inventory.reserve`, whose annotations and
                declared exceptions then apply. The method may be a plain function or an `async def`.
        """
        method = _as_operation(operation)
        call = self._caller.call_gen(method, args, kwargs)
        return self._node.run(call, "services.call", f"{self._name}/{method.name}")

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class AsyncService(_ServiceBase):
    """
    A `Service` for asyncio, whose operations must be awaited.
    """

    @overload
    async def call(self, operation: str, /, *args: Any, **kwargs: Any) -> Any: ...

    @overload
    async def call(
        self, operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    @overload
    async def call(self, operation: Callable[Concatenate[Any, P], T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...

    async def call(self, operation: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run an operation of the service and return its result. See `Service.call`."""
        method = _as_operation(operation)
        call = self._caller.call_gen(method, args, kwargs)
        return await self._node.arun(call, "services.call", f"{self._name}/{method.name}")

    def __getattr__(self, operation: str) -> Callable[..., Any]:
        if operation.startswith("_"):
            raise AttributeError(operation)
        return lambda *args, **kwargs: self.call(operation, *args, **kwargs)


class _TypedService:
    """A proxy that type checkers treat as an instance of the service's class. It offers only that class's methods."""

    def __init__(self, name: str, service: Service | AsyncService, service_class: type) -> None:
        self._name = plain_name(name)
        self._service = service
        self._service_class = service_class

    def __repr__(self) -> str:
        return repr(self._service)

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method: Any = None if name.startswith("_") else getattr(self._service_class, name)
        if not inspect.isroutine(method):
            raise AttributeError(f"a service has only the public methods of its class, and {name!r} is not one")
        is_async = inspect.iscoroutinefunction(method)
        if is_async != isinstance(self._service, AsyncService):
            qualified_name = f"{self._service_class.__name__}.{name}"
            flavour = "an `async def`" if is_async else "a plain function"
            prefix = "" if is_async else "await "
            raise FlavourError(
                f"{qualified_name} is {flavour}, unlike the calls of this cluster object: write "
                f"{prefix}cluster.service({self._name!r}).call({qualified_name}, ...)"
            )
        has_self = not isinstance(inspect.getattr_static(self._service_class, name), staticmethod | classmethod)
        operation: Any = _operation_of(name, method, has_self=has_self)
        return partial(self._service.call, operation)


# --- finding a service by its name or class -----------------------------------------------------------------


def service_for(make_proxy: Callable[[str], Service | AsyncService], service: Any, name: str | None) -> Any:
    """Return a proxy for a service that is given by name or by class. `make_proxy` creates an untyped one."""
    if not isinstance(service, type):
        if name is not None:
            raise UsageError(f"name= is only allowed together with the class of a service; got {service!r}")
        return make_proxy(service)
    if name is None:
        default_name = service.__name__.lower()
        hosted_names = vars(service).get(_HOSTED_NAMES_ATTRIBUTE, [default_name])
        name, *others = sorted(hosted_names)
        if others:
            raise UsageError(f"{service.__name__} is hosted as {name!r} and as {others[0]!r}: give name=")
    return _TypedService(name, make_proxy(name), service)


def check_service_name(name: str) -> str:
    """Return the name as a plain str, or raise `UsageError` if it is invalid."""
    if not isinstance(name, str) or not name or len(name) > 255:
        raise UsageError(f"the name of a service must be a str of 1 to 255 characters; got {name!r}")
    return plain_name(name)


def remember_service_name(service_class: type, name: str) -> None:
    """Record on `service_class` that it is hosted as `name`, so that callers can look the service up by class."""
    # Unlike `getattr`, `vars` leaves out the names of its base classes.
    earlier_names = vars(service_class).get(_HOSTED_NAMES_ATTRIBUTE, ())
    setattr(service_class, _HOSTED_NAMES_ATTRIBUTE, {*earlier_names, name})


# --- finding an operation -----------------------------------------------------------------------------------


def _as_operation(method: Any) -> Operation:
    """Convert the first argument of `Service.call`, which is usually a name or an unbound method."""
    if isinstance(method, Operation):
        return method
    if isinstance(method, str):
        return Operation(plain_name(method))
    if not inspect.ismethod(method) and inspect.isfunction(inspect.unwrap(method)):
        return _operation_of(method.__name__, method, has_self=True)
    raise UsageError(f"give the name of an operation, or a method like Inventory.reserve; got {method!r}")


@lru_cache(maxsize=1024)
def _operation_of(name: str, function: Callable[..., Any], has_self: bool) -> Operation:
    if has_self:
        function = partial(function, None)  # removes `self` from the signature; the caller never runs the function
    return Operation(name, function)
