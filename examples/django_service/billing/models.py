"""What billing stores."""

from django.db import models


class Invoice(models.Model):
    item = models.TextField()
