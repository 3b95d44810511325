"""For Wagtail's shell: adds pages, and writes the session of an editor to ../cookie."""

from pathlib import Path

from django.contrib.auth.models import User
from django.test import Client
from home.models import HomePage

editor = User.objects.create_superuser("editor")
home = HomePage.objects.get()
for n in range(40):
    home.add_child(instance=HomePage(title=f"Page {n}", owner=editor)).save_revision().publish()
client = Client()
client.force_login(editor)
Path("../cookie").write_text(f"sessionid={client.cookies['sessionid'].value}")
