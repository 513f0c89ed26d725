"""The stock service: a FastAPI application."""

import os
import sqlite3
from contextlib import closing
from pathlib import Path

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, PositiveInt

from artemis.client.asgi import register

DATABASE = Path(os.environ["SHOP_DATA"]) / "stock.sqlite"
PORT = int(os.environ["PORT"])
ITEMS = ("tea", "coffee")
FULL = 100_000

app = FastAPI(lifespan=register("stock", port=PORT))


def execute(statement: str, *values: object) -> list[tuple[int]]:
    with closing(sqlite3.connect(DATABASE, timeout=30)) as database, database:
        return database.execute(statement, values).fetchall()


execute("CREATE TABLE IF NOT EXISTS stock (item TEXT PRIMARY KEY, count INTEGER CHECK (count >= 0))")
for name in ITEMS:
    execute("INSERT OR IGNORE INTO stock VALUES (?, ?)", name, FULL)


class Reservation(BaseModel):
    item: str
    count: PositiveInt


@app.post("/reservations")
def reserve(reservation: Reservation) -> dict[str, int]:
    statement = "UPDATE stock SET count = count - ? WHERE item = ? RETURNING count"
    try:
        rows = execute(statement, reservation.count, reservation.item)
    except sqlite3.IntegrityError:
        raise HTTPException(409, "out of stock") from None
    if not rows:
        raise HTTPException(404, "no such item")
    return {"left": rows[0][0], "stock_port": PORT}


@app.post("/refills", status_code=204)
def refill() -> None:
    execute("UPDATE stock SET count = ?", FULL)
