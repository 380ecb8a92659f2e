"""The shop's orders service, with the routes to compare."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import httpx
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from examples.shop.orders import INVENTORY, NewOrder, Order, app, cluster, engine

__all__ = ["app"]

inventory = httpx.AsyncClient(base_url=INVENTORY)
inventory_engine = create_async_engine("postgresql+psycopg:///inventory", isolation_level="AUTOCOMMIT")


async def _place(session: AsyncSession, new: NewOrder, path: str) -> int:
    order_id = await cluster.ids().mint()
    session.add(Order(id=order_id, **new.model_dump()))
    wanted = {"order": order_id, "sku": new.sku, "quantity": new.quantity}
    (await inventory.post(path, json=wanted)).raise_for_status()
    return order_id


async def _place_in_two_phases(new: NewOrder, commit: Callable[[int], Awaitable[None]]) -> dict[str, str]:
    async with AsyncSession(engine, twophase=True) as session:
        order_id = await _place(session, new, "/prepare")
        await session.run_sync(Session.prepare)
        await asyncio.gather(session.commit(), commit(order_id))
    return {"id": str(order_id)}


async def _commit_by_request(order_id: int) -> None:
    (await inventory.post(f"/commit/{order_id}")).raise_for_status()


async def _commit_directly(order_id: int) -> None:
    async with inventory_engine.connect() as connection:
        await connection.exec_driver_sql(f"COMMIT PREPARED '{order_id}'")


@app.post("/by-hand", status_code=201)
async def by_hand(new: NewOrder) -> dict[str, str]:
    return await _place_in_two_phases(new, _commit_by_request)


@app.post("/direct", status_code=201)
async def direct(new: NewOrder) -> dict[str, str]:
    return await _place_in_two_phases(new, _commit_directly)


@app.post("/plain", status_code=201)
async def plain(new: NewOrder) -> dict[str, str]:
    async with AsyncSession(engine) as session, session.begin():
        return {"id": str(await _place(session, new, "/plain"))}
