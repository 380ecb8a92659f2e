import json

from django.db.models import F
from django.http import HttpRequest, JsonResponse
from django.urls import path

from .models import Reservation, Stock


def reserve(request: HttpRequest) -> JsonResponse:
    wanted = json.loads(request.body)
    sku = wanted["sku"]
    quantity = wanted["quantity"]
    enough = Stock.objects.filter(sku=sku, available__gte=quantity)
    if not enough.update(available=F("available") - quantity):
        return JsonResponse({"detail": "sold out"}, status=409)
    Reservation.objects.create(order_id=wanted["order"], sku=sku, quantity=quantity)
    return JsonResponse({}, status=201)


urlpatterns = [path("reservations", reserve)]
