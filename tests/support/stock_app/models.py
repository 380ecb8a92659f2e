"""Django models with each kind of key, for the tests of locked tables."""

from __future__ import annotations

from django.db import models


class Item(models.Model):  # type: ignore[misc]  # Django has no type hints
    id = models.IntegerField(primary_key=True)
    code = models.CharField(max_length=20, unique=True)
    count = models.IntegerField(default=10)
    batch = models.CharField(max_length=20, default="")


class Crate(Item):
    size = models.IntegerField(default=1)
    seal = models.IntegerField(unique=True, default=30)


class Voucher(models.Model):  # type: ignore[misc]
    token = models.UUIDField(primary_key=True, db_column="Token")
    item = models.ForeignKey(Item, models.CASCADE)
    shelf = models.IntegerField()

    class Meta:
        unique_together = (("item", "shelf"),)
