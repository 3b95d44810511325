import io
import random

from fastapi import FastAPI
from fastapi.responses import StreamingResponse

app = FastAPI()
PICTURE = random.Random(1).randbytes(250_000)


@app.get("/covers/{number}")
async def cover(number: int):
    return StreamingResponse(io.BytesIO(PICTURE), media_type="image/png")
