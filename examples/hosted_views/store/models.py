from django.db import models


class Stock(models.Model):  # type: ignore[misc]  # Django has no type hints
    sku = models.CharField(max_length=64, primary_key=True)
    available = models.PositiveIntegerField()


class Order(models.Model):  # type: ignore[misc]
    customer = models.EmailField()


class Line(models.Model):  # type: ignore[misc]
    order = models.ForeignKey(Order, models.CASCADE, related_name="lines")
    stock = models.ForeignKey(Stock, models.PROTECT)
    quantity = models.PositiveIntegerField()
