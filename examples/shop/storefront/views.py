import os

from django.http import HttpRequest, JsonResponse
from django.views.decorators.http import require_POST
from services import client, http

DEFAULT_LIMIT = 10

# Changes arrive in the background. With persist, a worker also starts while the registry is down.
settings = client.keys.follow("shop/", persist=True)


@require_POST
def place_order(request: HttpRequest) -> JsonResponse:
    entry = settings.get("limit")
    limit = DEFAULT_LIMIT if entry is None else int(entry.value)
    count = request.POST.get("count", "1")
    if not count.isdecimal() or not 1 <= int(count) <= limit:
        return JsonResponse({"detail": f"count must be from 1 to {limit}"}, status=400)

    reservation = {"item": request.POST.get("item", ""), "count": int(count)}
    response = http.post("http://stock/reservations", json=reservation, timeout=30)
    return JsonResponse({**response.json(), "storefront_port": int(os.environ["PORT"])}, status=response.status_code)
