from contextlib import asynccontextmanager

import asyncpg
from fastapi import FastAPI

DATABASE = "postgresql://office:office@127.0.0.1:8003/postgres?sslmode=disable"


@asynccontextmanager
async def lifespan(app):
    async with asyncpg.create_pool(DATABASE) as app.state.pool:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/health")
async def check_health():
    connection = await asyncpg.connect(DATABASE)
    try:
        return {"database": await connection.fetchval("select 1")}
    finally:
        await connection.close()


@app.get("/documents/{number}")
async def show_document(number: int):
    title = await app.state.pool.fetchval("select title from document where id = $1", number)
    return {"title": title}
