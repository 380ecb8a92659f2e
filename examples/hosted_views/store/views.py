import json
from functools import partial

from django.core.mail import send_mail
from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path
from django.views.decorators.http import require_http_methods, require_POST

from .models import Order, Stock


def create_order(request: HttpRequest) -> JsonResponse:
    order = Order.objects.create(customer=json.loads(request.body)["customer"])
    return JsonResponse({"id": order.id}, status=201)


def show_or_delete_order(request: HttpRequest, order_id: int) -> JsonResponse:
    order = get_object_or_404(Order, id=order_id)
    lines = list(order.lines.order_by("id").values_list("stock", "quantity"))
    if request.method == "DELETE":
        order.delete()
    return JsonResponse({"lines": lines})


def add_line(request: HttpRequest, order_id: int) -> JsonResponse:
    wanted = json.loads(request.body)
    sku = wanted["sku"]
    quantity = wanted["quantity"]
    with transaction.atomic():
        order = get_object_or_404(Order, id=order_id)
        stock = get_object_or_404(Stock.objects.select_for_update(), sku=sku)
        if stock.available < quantity:
            return JsonResponse({"detail": "sold out"}, status=409)
        stock.available -= quantity
        stock.save()
        order.lines.create(stock=stock, quantity=quantity)
        transaction.on_commit(partial(send_mail, f"Order {order.id}: {quantity} of {sku}", "", None, [order.customer]))
    return JsonResponse({}, status=201)


urlpatterns = [
    path("orders", require_POST(create_order)),
    path("orders/<int:order_id>", require_http_methods(["GET", "DELETE"])(show_or_delete_order)),
    path("orders/<int:order_id>/lines", require_POST(add_line)),
]
