"""The customers' portal of a help desk."""

import redis
from flask import Flask, request
from psycopg.rows import dict_row
from psycopg_pool import ConnectionPool

app = Flask(__name__)
visits = redis.Redis(port=8004, host="127.0.0.1")
pool = ConnectionPool(
    "host=127.0.0.1 port=8003 user=postgres",
    min_size=4,
    kwargs={"autocommit": True, "row_factory": dict_row},
    open=True,
)
PAGE = app.jinja_env.from_string(
    "<ul>{% for ticket in tickets %}<li>{{ ticket.id }}: {{ ticket.subject }}{% endfor %}</ul>"
)


def select(query, *values):
    with pool.connection() as connection:
        return connection.execute(query, values).fetchall()


@app.get("/accounts/<int:number>")
def account(number):
    [row] = select("select * from account where id = %s", number)
    return row | {"visits": visits.incr(f"visits:{number}")}


@app.get("/tickets")
def tickets():
    after = request.args.get("after", type=int)
    rows = select("select id, subject from ticket where id > %s order by id limit 20", after)
    return PAGE.render(tickets=rows)


@app.get("/health")
def health():
    return {"ok": True}
