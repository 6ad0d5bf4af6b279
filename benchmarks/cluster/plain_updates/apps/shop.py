"""A Django site that responds with its release."""

import os

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
urlpatterns = [path("", lambda _: HttpResponse(f"release {os.getenv('RELEASE')}\n"))]
application = get_wsgi_application()
