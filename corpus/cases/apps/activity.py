from django.db import transaction
from django.http import JsonResponse
from django.urls import path
from project import Event


@transaction.atomic
def recent_activity(request, number):
    events = Event.objects.raw("select * from event where book_id = %s", [number])
    return JsonResponse({"notes": [event.note for event in events]})


urlpatterns = [path("activity/<int:number>", recent_activity)]
