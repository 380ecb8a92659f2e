from django.db import migrations, models

import coordlib.contrib.django


class Migration(migrations.Migration):  # type: ignore[misc]
    initial = True

    operations = [
        migrations.CreateModel(
            name="Reservation",
            fields=[
                (
                    "id",
                    models.BigIntegerField(
                        default=coordlib.contrib.django.id_default("default"), primary_key=True, serialize=False
                    ),
                ),
                ("order_id", models.BigIntegerField()),
                ("sku", models.CharField(max_length=64)),
                ("quantity", models.PositiveIntegerField()),
            ],
        ),
        migrations.CreateModel(
            name="Stock",
            fields=[
                ("sku", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("available", models.PositiveIntegerField()),
            ],
        ),
    ]
