"""The shop's orders service, with additional routes for the benchmark."""

from __future__ import annotations

import asyncio

import httpx
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from examples.shop.orders import INVENTORY, NewOrder, Order, app, cluster, engine

__all__ = ["app"]

inventory = httpx.AsyncClient(base_url=INVENTORY)


async def _place(session: AsyncSession, new: NewOrder, path: str) -> int:
    order_id = await cluster.ids().mint()
    session.add(Order(id=order_id, **new.model_dump()))
    wanted = {"order": order_id, "sku": new.sku, "quantity": new.quantity}
    (await inventory.post(path, json=wanted)).raise_for_status()
    return order_id


@app.post("/by-hand", status_code=201)
async def by_hand(new: NewOrder) -> dict[str, str]:
    async with AsyncSession(engine, twophase=True) as session:
        order_id = await _place(session, new, "/prepare")
        await session.run_sync(Session.prepare)
        _, response = await asyncio.gather(session.commit(), inventory.post(f"/commit/{order_id}"))
    response.raise_for_status()
    return {"id": str(order_id)}


@app.post("/plain", status_code=201)
async def plain(new: NewOrder) -> dict[str, str]:
    async with AsyncSession(engine) as session, session.begin():
        return {"id": str(await _place(session, new, "/plain"))}
