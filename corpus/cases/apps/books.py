from django.http import JsonResponse
from django.urls import path
from project import Book


def describe(book):
    return {"title": book.title, "author": book.author.name}


def book_list(request):
    books = Book.objects.order_by("id")[:150]
    return JsonResponse({"books": [describe(book) for book in books]})


def book_detail(request, number):
    return JsonResponse(describe(Book.objects.get(id=number)))


urlpatterns = [path("books", book_list), path("books/<int:number>", book_detail)]
