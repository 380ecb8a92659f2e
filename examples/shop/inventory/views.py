import json

from django.db.models import F
from django.http import HttpRequest, JsonResponse
from django.urls import path

from .coordination import cluster
from .models import Reservation, Stock


def take_stock(order: int, sku: str, quantity: int) -> bool:
    enough = Stock.objects.filter(sku=sku, available__gte=quantity)
    if not enough.update(available=F("available") - quantity):
        return False
    Reservation.objects.create(order_id=order, sku=sku, quantity=quantity)
    return True


def reserve(request: HttpRequest) -> JsonResponse:
    wanted = json.loads(request.body)
    if not take_stock(**wanted):
        return JsonResponse({"detail": "sold out"}, status=409)
    cluster.stream(f"order-{wanted['order']}").append(("Reserved", wanted))
    return JsonResponse({}, status=201)


urlpatterns = [path("reservations", reserve)]
