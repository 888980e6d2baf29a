"""PUT signs a member up, and GET shows their credits. The example has no login."""

from django.db import transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.urls import path

from .models import Member
from .tasks import add_bonus


@transaction.atomic
def member(request: HttpRequest, name: str) -> JsonResponse:
    if request.method == "PUT":
        _, is_new = Member.objects.get_or_create(name=name)
        if is_new:
            add_bonus.delay(name)  # This commits together with the member.
    return JsonResponse({"credits": get_object_or_404(Member, name=name).credits})


urlpatterns = [path("members/<slug:name>", member)]
