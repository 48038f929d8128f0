"""The operator's HTTP endpoints: /healthz for the kubelet and /metrics for Prometheus."""

import asyncio

from aiohttp import web
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from paceline_operator.observability.metrics import Metrics
from paceline_operator.watches.watch_health import OperatorHealth


async def serve(address: str, metrics: Metrics, health: OperatorHealth) -> web.AppRunner:
    """Serve on `host:port` until the returned runner's `cleanup()`. An empty host means all IPv4 and IPv6 addresses."""
    one_scrape = asyncio.Lock()

    async def healthz(_: web.Request) -> web.Response:
        return web.Response(status=200 if health.problem is None else 500, text=f"{health.problem or 'ok'}\n")

    async def scrape(_: web.Request) -> web.Response:
        async with one_scrape:
            body = await asyncio.to_thread(generate_latest, metrics)  # 1,000 trainings have 50,000 series.
        return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})

    app = web.Application()
    app.add_routes([web.get("/healthz", healthz), web.get("/metrics", scrape)])
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    host, _, port = address.rpartition(":")
    await web.TCPSite(runner, host.strip("[]") or None, int(port)).start()
    return runner
