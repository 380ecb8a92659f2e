"""The shop's orders service, with additional routes for the benchmark."""

from __future__ import annotations

import asyncio
from functools import cache
from importlib import import_module
from typing import Any

import httpx
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from examples.shop.orders import INVENTORY, NewOrder, Order, app, cluster, engine

__all__ = ["app"]

inventory = httpx.AsyncClient(base_url=INVENTORY)


@cache
def _etcd_client(address: str) -> Any:
    host, port = address.split(":")
    return import_module("aetcd").Client(host, int(port))


async def _place(session: AsyncSession, new: NewOrder, path: str) -> int:
    order_id = await cluster.ids().mint()
    session.add(Order(id=order_id, **new.model_dump()))
    await session.flush()  # like the shop, insert the order before the call
    wanted = {"order": order_id, "sku": new.sku, "quantity": new.quantity}
    (await inventory.post(path, json=wanted)).raise_for_status()
    return order_id


@app.post("/by-hand", status_code=201)
async def by_hand(new: NewOrder, etcd: str) -> dict[str, str]:
    async with AsyncSession(engine, twophase=True) as session:
        order_id = await _place(session, new, "/prepare")
        await session.run_sync(Session.prepare)
        await _etcd_client(etcd).put(str(order_id).encode(), b"commit")
        _, response = await asyncio.gather(session.commit(), inventory.post(f"/commit/{order_id}"))
    response.raise_for_status()
    return {"id": str(order_id)}


@app.post("/plain", status_code=201)
async def plain(new: NewOrder) -> dict[str, str]:
    async with AsyncSession(engine) as session, session.begin():
        return {"id": str(await _place(session, new, "/plain"))}
