"""The ASGI application: MemoryDB's API at `POST /`, the console on other paths, and access checks before
both."""

from starlette.applications import Starlette
from starlette.middleware import Middleware
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.service.api.endpoint import routes as api_routes
from azimuth.cluster.service.console.routes import routes as console_routes
from azimuth.cluster.service.guards import Entry, Guard
from azimuth.cluster.service.registry import NoSuchCluster
from azimuth.cluster.service.service import Service


def make_app(service: Service, entry: Entry) -> Starlette:
    return Starlette(
        routes=[
            Route("/healthz", _healthy),
            *api_routes(service, needs_keys=bool(entry.password_sha256)),
            *console_routes(service),
        ],
        middleware=[Middleware(Guard, entry=entry, root=service.root)],
        exception_handlers={AzimuthError: _explain},
    )


async def _healthy(request: Request) -> Response:
    return JSONResponse({"ok": True})


async def _explain(request: Request, error: Exception) -> Response:
    """Convert an AzimuthError to a JSON response with its one-line message."""
    return JSONResponse({"error": str(error)}, 404 if isinstance(error, NoSuchCluster) else 409)
