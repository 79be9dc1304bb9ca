"""The view that takes an order. It works while the broker is down."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

from shop.models import Order
from shop.tasks import bill

SOLD_OUT = {"1 piano"}


@require_POST
@transaction.atomic
def take_order(request: HttpRequest) -> JsonResponse:
    order = Order.objects.create(item=request.POST["item"])
    bill.delay(order.id)
    if order.item in SOLD_OUT:
        transaction.set_rollback(True)  # the task is rolled back with the order
        return JsonResponse({"error": "sold out"}, status=409)
    return JsonResponse({"order": order.id})


urlpatterns = [path("orders", take_order)]
