from flask import Flask
from redis import Redis

app = Flask(__name__)
counters = Redis("127.0.0.1", 8004)


def with_counters(number):
    installs = int(counters.get(f"installs:{number}"))
    rating = int(counters.get(f"rating:{number}"))
    return {"id": number, "installs": installs, "rating": rating}


@app.get("/apps")
def list_apps():
    return [with_counters(number) for number in range(1, 121)]


@app.get("/apps/<int:number>")
def show_app(number):
    return with_counters(number)


@app.get("/version")
def version():
    return {"version": 1}
