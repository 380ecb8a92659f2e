"""The orders service: FastAPI and SQLAlchemy. As a program, it creates its tables."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, PositiveInt
from sqlalchemy import BigInteger, create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from coordlib import AsyncCluster, DefiniteError
from coordlib.contrib.httpx import AsyncTransport
from coordlib.databases import AsyncSQLAlchemy

INVENTORY = os.environ.get("INVENTORY_URL", "http://127.0.0.1:8001")

cluster = AsyncCluster.from_env()
engine = create_async_engine("postgresql+psycopg:///orders")
cluster.resource(AsyncSQLAlchemy("orders", engine))
inventory = httpx.AsyncClient(base_url=INVENTORY, transport=AsyncTransport(INVENTORY))


class Base(DeclarativeBase):
    type_annotation_map = {int: BigInteger}


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str]
    sku: Mapped[str]
    quantity: Mapped[int]


class Parcel(Base):
    __tablename__ = "parcels"
    id: Mapped[int] = mapped_column(primary_key=True)
    order_id: Mapped[int] = mapped_column(unique=True)


class NewOrder(BaseModel):
    customer: str
    sku: str
    quantity: PositiveInt


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with inventory, cluster:
        yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=201)
@cluster.transactional
async def place(new: NewOrder) -> dict[str, str]:
    order_id = await cluster.ids().mint()
    async with AsyncSession(engine) as session, session.begin():
        session.add(Order(id=order_id, **new.model_dump()))
    # Call last, because the product's row stays locked from here until the commit.
    wanted = {"order": order_id, "sku": new.sku, "quantity": new.quantity}
    response = await inventory.post("/reservations", json=wanted)
    if response.status_code == 409:
        raise HTTPException(409, "sold out")  # this also rolls back the order
    response.raise_for_status()
    return {"id": str(order_id)}  # JavaScript would round a number of 64 bits


@app.exception_handler(httpx.HTTPError)
@app.exception_handler(DefiniteError)
async def try_again(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "nothing was ordered: try again"}, 503)


if __name__ == "__main__":
    Base.metadata.create_all(create_engine(engine.url))
