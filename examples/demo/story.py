"""The script of the demo, which places orders, kills processes, audits the books, and narrates each step."""

import os
import random
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from typing import Final

from examples.demo.books import Receipt, audit, totals
from examples.demo.hosts import member_pids
from examples.demo.orders import PRICES
from examples.demo.processes import HOSTS, SERVICES, WAIT_SECONDS, DemoFailed, Deployment

COLUMNS: Final = 100
READING_SECONDS: Final = 0.35
"""The pause before each message when the output is a terminal."""

RUSH_SECONDS: Final = 1.0
VIOLATIONS_SHOWN_MAX: Final = 5
BOLD, RED, GREEN = "1", "1;31", "32"  # ANSI style codes


def say(text: str, style: str = "", *, indent: str = "   ") -> None:
    """Print a message, wrapped at `COLUMNS` characters."""
    lines = "\n".join(
        textwrap.fill(line, COLUMNS, initial_indent=indent, subsequent_indent="   ") for line in text.split("\n")
    )
    has_colour = style and sys.stdout.isatty() and not os.environ.get("NO_COLOR")
    if sys.stdout.isatty():
        time.sleep(READING_SECONDS)
    print(f"\033[{style}m{lines}\033[0m" if has_colour else lines, flush=True)


def until(condition: Callable[[], object], what: str) -> object:
    """Wait until `condition` returns a true value, and return that value."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise DemoFailed(f"timed out after {WAIT_SECONDS:g} s while waiting until {what}")
        time.sleep(0.05)
    return value


class Story:
    """The demo's sequence of events. It acts as the customers, and keeps the receipt of every order for the audit."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._receipts: list[Receipt] = []
        self._chapter_count = 0

    def tell(self, scenes: Sequence[str], database: str, *, has_etcd: bool, shards: int) -> bool:
        """Run the demo with the given `scenes`, which are keys of `SCENES`. Return True if the books balance."""
        self._chapter("Three hosts, here on one machine, run a shop. Each starts a member of the cluster.")
        self._deployment.open(database, has_etcd=has_etcd, shards=shards)
        log = "Three etcd servers keep the log." if has_etcd else "There is no other server."
        say(f"{self._leader()} is the leader{f' of the first of {shards} shards' * (shards > 1)}. {log}")
        servers = {"postgres": "PostgreSQL server", "mysql": "MySQL server", "mariadb": "MariaDB server"}
        store = servers.get(database, "file")
        say(f"Two services keep the books, inventory and billing. Each has its own process and {store}.")

        self._chapter("An order gets an id, locks its customer and its item, and is one transaction.")
        for host, wish in zip(HOSTS, ("ada apples 3", "bob plums 2"), strict=False):
            self._report(self._finish(host, self._begin(host, wish)))
        self._rush()
        for scene in scenes:
            SCENES[scene](self)
            self._rush()
        return self._audit()

    # -- scenes

    def kill_leader(self) -> None:
        self._chapter("The leader dies in the middle of an order.")
        victim = self._leader()
        survivor = next(host for host in HOSTS if host != victim)
        self._receipts.append(Receipt(self._begin_and_pause(victim, "alan pears 4"), "refused"))
        waiting = self._begin(survivor, "grace pears 2")
        say(f"  It waits, because {victim} holds the lock on pears.")
        self._kill(victim)
        killed_at = time.monotonic()
        until(lambda: self._leader() != victim, "another member leads")
        say(f"After {time.monotonic() - killed_at:.1f} s, {self._leader()} is the leader.")
        receipt = self._finish(survivor, waiting)
        say("The dead shop loses its locks (after 10 s if its host is down). Grace's order continues.")
        self._report(receipt)
        self._await_prepared(0)
        say("Both services have rolled back Alan's order automatically.", GREEN)
        self._deployment.start(victim)
        say(f"{victim} has restarted, and is back in the cluster.")

    def kill_service(self) -> None:
        self._chapter("A service dies in the middle of an order.")
        host = self._leader()
        server = self._deployment.servers.get("billing")
        order = self._begin_and_pause(host, "ada plums 2")
        self._kill("billing")
        if server is not None:
            say(f"kill -9 {server.pid}: its database dies, too.", RED)
            server.restart()
        self._deployment.running[host].send("continue")
        self._deployment.start("billing")
        say("billing has restarted. It finds the prepared order on its disk, and learns the outcome.")
        self._report(self._finish(host, order))

    def lose_disk(self) -> None:
        self._chapter("A host loses its disk.")
        victim = self._leader()
        members = self._deployment.client.admin.members
        self._kill(victim)
        shutil.rmtree(self._deployment.directory / victim)
        until(lambda: all(each.is_up != (each.name == victim) for each in members.list()), "two members are up")
        members.replace(victim, timeout=WAIT_SECONDS)
        say(f"Its directory is deleted. An operator runs: coordlib members replace {victim}")
        self._deployment.start(victim)
        members.wait(timeout=WAIT_SECONDS)
        say(f"{victim} has copied everything to an empty directory, and votes again.", GREEN)

    def _audit(self) -> bool:
        self._chapter("The audit reads the books directly, and compares them with what the customers were told.")
        self._await_prepared(0)
        books = {service: book.entries() for service, book in self._deployment.books.items()}
        findings = audit(self._receipts, dict(self._deployment.client.map("orders").items()), books)
        for service, unit in zip(SERVICES, ("pieces", "dollars"), strict=True):
            first, taken, last = map(sum, zip(*totals(service, books[service]).values(), strict=True))
            count = len(books[service])
            say(f"{service:<10} {count} orders: {first:>6,} {unit:<7} - {taken:>5,} taken = {last:>6,} left")
        for claim, violations in findings.items():
            say(f"{'FAILED' if violations else 'ok'}  {claim}", RED if violations else GREEN)
            for violation in violations[:VIOLATIONS_SHOWN_MAX]:
                say(f"    {violation}")
        is_balanced = not any(findings.values())
        say("\nThe books balance." if is_balanced else "\nThe books do NOT balance.", BOLD, indent="")
        return is_balanced

    # -- orders

    def _send(self, host: str, wish: str) -> int:
        shop = self._deployment.running[host]
        shop.send(wish)
        return int(shop.receive())

    def _begin(self, host: str, wish: str) -> int:
        """Submit an order to `host`, print it, and return its id."""
        order = self._send(host, wish)
        customer, item, count, *_ = wish.split()
        say(f"{host}, order {order}: {customer.title()} wants {count} {item} for ${int(count) * PRICES[item]}.")
        return order

    def _begin_and_pause(self, host: str, wish: str) -> int:
        self._await_prepared(0)
        order = self._begin(host, f"{wish} pause")
        self._await_prepared(1)
        say("  Both services have prepared it. The demo stops it there, before the decision.")
        return order

    def _finish(self, host: str, order: int) -> Receipt:
        receipt = Receipt(order, *self._deployment.running[host].receive().split(maxsplit=1))
        self._receipts.append(receipt)
        return receipt

    def _report(self, receipt: Receipt) -> None:
        if receipt.outcome == "placed":
            say("  Placed: inventory took the goods, and billing took the money.", GREEN)
        elif receipt.outcome == "refused":
            say(f"  Refused ({receipt.reason}). The goods stay in the inventory.")
        else:
            say("  Its outcome is unknown. The audit will find it in both books or in none.")

    def _rush(self) -> None:
        """Have all hosts place orders concurrently, for at least `RUSH_SECONDS` and until each has placed one."""
        begun = time.monotonic()
        placed: list[str] = []
        while set(placed) != set(HOSTS) or time.monotonic() < begun + RUSH_SECONDS:
            if time.monotonic() > begun + WAIT_SECONDS:
                raise DemoFailed(f"a host cannot place orders; the last receipts: {self._receipts[-3:]}")
            orders = {host: self._send(host, _random_wish()) for host in HOSTS}
            placed += [host for host in HOSTS if self._finish(host, orders[host]).outcome == "placed"]
        say(f"Now all three hosts compete for the same locks: {len(placed)} more orders are placed.")

    # -- the cluster

    def _chapter(self, title: str) -> None:
        self._chapter_count += 1
        say(f"\n{self._chapter_count}. {title}", BOLD, indent="")

    def _leader(self) -> str:
        """Return the name of the current leader, after refreshing it with a request that only a leader can answer."""
        client = self._deployment.client
        return str(until(lambda: client.admin.members.list() and client.stats()["leader"], "a leader is known"))

    def _await_prepared(self, count: int) -> None:
        services = [self._deployment.client.service(name) for name in SERVICES]
        until(
            lambda: all(service.prepared_count() == count for service in services),
            f"each service has {count} prepared orders",
        )

    def _kill(self, name: str) -> None:
        pids = [self._deployment.running[name].process.pid, *member_pids(self._deployment.directory / name)]
        parts = ", both shop and member" if name in HOSTS else ""
        say(f"kill -9 {' '.join(map(str, pids))}: {name} dies{parts}.", RED)
        self._deployment.kill(name)


def _random_wish() -> str:
    return f"{random.choice(['ada', 'alan', 'grace'])} {random.choice(list(PRICES))} {random.randint(1, 3)}"


SCENES: Final = {"leader": Story.kill_leader, "service": Story.kill_service, "disk": Story.lose_disk}
