"""The API of a site for teams."""

import smtplib
from email.message import EmailMessage

from fastapi import FastAPI

app = FastAPI()
MEMBERS = {number: {"id": number, "email": f"m{number}@example.org"} for number in range(10000)}


def notify(address, subject):
    message = EmailMessage()
    message["From"], message["To"], message["Subject"] = "teams@example.org", address, subject
    message.set_content("Follow the link to join your team.")
    with smtplib.SMTP("127.0.0.1", 8025, local_hostname="teams.example.org") as relay:
        relay.send_message(message)


@app.get("/members/{number}")
async def member(number: int):
    return MEMBERS[number]


@app.get("/invite/{number}")
async def invite(number: int):
    notify(MEMBERS[number]["email"], "You are invited")
    return {"invited": number}


@app.get("/health")
async def health():
    return {"ok": True}
