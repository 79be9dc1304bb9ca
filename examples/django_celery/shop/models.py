"""Orders and invoices. No constraint prevents a second invoice: the Inbox does."""

from django.db import models


class Order(models.Model):
    item = models.TextField()


class Invoice(models.Model):
    order = models.ForeignKey(Order, on_delete=models.CASCADE)
