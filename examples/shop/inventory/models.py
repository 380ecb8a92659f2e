from django.db import models

from .coordination import cluster


class Stock(models.Model):  # type: ignore[misc]  # Django has no type hints
    sku = models.CharField(max_length=64, primary_key=True)
    available = models.PositiveIntegerField()


class Reservation(models.Model):  # type: ignore[misc]
    id = models.BigIntegerField(primary_key=True, default=cluster.ids().mint)
    order_id = models.BigIntegerField()
    sku = models.CharField(max_length=64)
    quantity = models.PositiveIntegerField()
