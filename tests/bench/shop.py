"""A Django application for `tests.bench.deployment`. It appends each write's id to `$SHOP_LOG`."""

import os
import time
import zlib

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse, JsonResponse, StreamingHttpResponse
from django.urls import path

WORK_S = 0.01
BLOCK = bytes(1 << 16)


def page(_request):
    time.sleep(WORK_S)
    return HttpResponse("page")


def write(request):
    """Save first and respond later, so that a crash in between tempts a proxy to resend."""
    if not request.body:
        return HttpResponse("empty body", status=400)
    with open(os.environ["SHOP_LOG"], "ab", buffering=0) as log:  # noqa: PTH123
        log.write(request.body + b"\n")
    time.sleep(WORK_S)
    return HttpResponse("saved", status=201)


def upload(request):
    size = checksum = 0
    while data := request.read(len(BLOCK)):
        size, checksum = size + len(data), zlib.crc32(data, checksum)
    return JsonResponse([size, checksum], safe=False)


def download(_request, blocks):
    headers = {"Content-Length": blocks * len(BLOCK)}
    return StreamingHttpResponse((BLOCK for _ in range(blocks)), headers=headers)


urlpatterns = [
    path("page", page),
    *(path(name, write) for name in ("login", "orders", "leads")),
    path("upload", upload),
    path("download/<int:blocks>", download),
]
settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], USE_I18N=False)
application = get_wsgi_application()
