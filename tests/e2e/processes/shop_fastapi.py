"""An asyncio version of the application in `shop_flask.py`, built with FastAPI."""

from fastapi import FastAPI

from raft.shared import Shared

app = FastAPI()
shared = Shared(timeout=20.0)
report, flags = shared.lock("fastapi", ttl=5), shared.dict("flags").copy()


@app.post("/")
async def visit() -> dict[str, object]:
    async with report:
        count = await shared.aio.counter("fastapi").add()
    pages = shared.aio.dict("pages")
    page = await pages.get("page")
    if page is None:
        await pages.set("page", "a page", ttl=2)
    return {"count": count, "flag": flags.get("number"), "is_cached": page is not None}
