"""Four routes on one event loop. Each waits for something else."""

import asyncio

import httpx
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

client = httpx.AsyncClient(trust_env=False)


async def quote(request):
    return Response((await client.get("http://127.0.0.1:8001/price")).content)


async def available(request):
    return Response((await client.get("http://127.0.0.1:8002/stock")).content)


async def order(request):
    await client.get("http://127.0.0.1:8002/stock")
    return Response((await client.get("http://127.0.0.1:8002/tax")).content)


async def pause(request):
    await asyncio.sleep(0.06)
    return Response(b"{}")


app = Starlette(routes=[Route(f"/{one.__name__}", one) for one in (quote, available, order, pause)])
