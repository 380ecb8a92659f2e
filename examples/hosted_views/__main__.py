import httpx
from django.apps import apps
from django.core import mail

from .deployment import place_order, running_store

with running_store() as (cluster, client):
    apps.get_model("store.Stock").objects.create(sku="apple", available=10)
    for quantity in (2, 200):
        try:
            with cluster.transaction():
                order_id = place_order(client, quantity)
            print(f"{quantity} apples: order {order_id} is placed")
        except httpx.HTTPStatusError as error:
            status = f"{error.response.status_code} {error.response.reason_phrase}"
            print(f"{quantity} apples: {status}, so the order is rolled back too")
    orders = [order.id for order in apps.get_model("store.Order").objects.all()]

# Closing the cluster object has waited for the hooks.
print(f"orders: {orders}, mail: {[message.subject for message in mail.outbox]}")
